// Turns the panes `<div data-tab="NAME">` of each `<div class="tabs">` into tabs. A choice applies to all pages.
(() => {
  const STORAGE_KEY = "logmill-language";
  const groups = [...document.querySelectorAll(".tabs")].map(createTabs);

  function createTabs(group, groupIndex) {
    const list = document.createElement("div");
    list.setAttribute("role", "tablist");
    list.setAttribute("aria-label", "Language");
    const tabs = [...group.querySelectorAll(":scope > [data-tab]")].map((pane, index) => {
      const button = list.appendChild(document.createElement("button"));
      button.textContent = pane.dataset.tab;
      button.id = `tab-${groupIndex}-${index}`;
      pane.id = `${button.id}-pane`;
      button.setAttribute("role", "tab");
      button.setAttribute("aria-controls", pane.id);
      pane.setAttribute("role", "tabpanel");
      pane.setAttribute("aria-labelledby", button.id);
      pane.tabIndex = 0;
      button.addEventListener("click", () => choose(button));
      button.addEventListener("keydown", (event) => {
        const next = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: -1 }[event.key];
        if (next === undefined || event.altKey || event.ctrlKey || event.metaKey) return;
        event.preventDefault();
        event.stopPropagation(); // mdBook turns the page on an arrow key.
        choose(tabs.at(next % tabs.length).button);
      });
      return { name: pane.dataset.tab, button, pane };
    });
    group.prepend(list);
    select(tabs, tabs[0]?.name);
    return tabs;
  }

  function select(tabs, chosen) {
    if (!tabs.some(({ name }) => name === chosen)) return;
    for (const { name, button, pane } of tabs) {
      button.setAttribute("aria-selected", name === chosen);
      button.tabIndex = name === chosen ? 0 : -1;
      pane.classList.toggle("selected", name === chosen);
    }
  }

  function choose(button) {
    // The panes above change their height, but the button must stay where it is.
    const top = button.getBoundingClientRect().top;
    for (const tabs of groups) select(tabs, button.textContent);
    window.scrollBy(0, button.getBoundingClientRect().top - top);
    button.focus();
    try {
      localStorage.setItem(STORAGE_KEY, button.textContent);
    } catch {
      // Without storage, the choice applies to this page only.
    }
  }

  try {
    for (const tabs of groups) select(tabs, localStorage.getItem(STORAGE_KEY));
  } catch {
    // Without storage, the first tabs stay selected.
  }
})();
