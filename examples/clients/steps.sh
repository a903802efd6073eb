client() { step cargo run --quiet --bin "example-$1" -- "${@:2}"; }

step logmill topic create orders
client produce orders
client consume orders | sed -n '1,7p'
step logmill module new "$work/greeter"
component=$(logmill module build "$work/greeter" -o json | sed -E 's/.*"path":"([^"]*)".*/\1/')
client deploy "$component" orders greetings
step logmill produce orders Ada
consume greetings 1
