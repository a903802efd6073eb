# Forty seconds of event time close three windows of q7. More events would take minutes on an unoptimized broker.
step cargo run --quiet --release --locked --manifest-path generator/Cargo.toml \
    --target-dir "$repository/target/examples/nexmark" -- "$work/events" 4000 100
step logmill apply
for topic in side_input person auction bid; do
    step logmill produce $topic --format record --file "$work/events/$topic.ndjson"
done
consume q3 3
consume q7 3
