step cargo run --quiet --release --locked --manifest-path generator/Cargo.toml \
    --target-dir "$repository/target/examples/nexmark" -- "$work/events" 20000 500
step logmill apply
for topic in side_input person auction bid; do
    step logmill produce $topic --format record --file "$work/events/$topic.ndjson"
done
consume q3 3
consume q7 3
