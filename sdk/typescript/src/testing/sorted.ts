/** An array whose items are kept in the order of a comparison function. */
export class Sorted<Key, Item extends Key> {
  readonly items: Item[] = [];
  readonly #compare: (a: Key, b: Key) => number;

  constructor(compare: (a: Key, b: Key) => number) {
    this.#compare = compare;
  }

  /** Returns the index of the first item that is not less than the key. */
  lowerBound(key: Key): number {
    let low = 0;
    let high = this.items.length;
    while (low < high) {
      const middle = (low + high) >>> 1;
      if (this.#compare(this.items[middle]!, key) < 0) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  get(key: Key): Item | undefined {
    const item = this.items[this.lowerBound(key)];
    return item && this.#compare(item, key) === 0 ? item : undefined;
  }

  insert(item: Item): void {
    this.items.splice(this.lowerBound(item), 0, item);
  }

  remove(key: Key): Item | undefined {
    return this.get(key) && this.items.splice(this.lowerBound(key), 1)[0];
  }
}
