need_python confluent_kafka confluent-kafka
export NODE_PATH=${NODE_PATH:-$repository/target/examples/node_modules}
node -e 'require("kafkajs")' 2>/dev/null || step npm install --silent --prefix "${NODE_PATH%/*}" kafkajs@2.2.4

step logmill token create anonymous --allow produce --allow consume --topic '*'
step logmill apply ../github-triage
step python3 producer.py "$(address kafka)" ../data/github-webhooks.jsonl
step node group.js "$(address kafka)"
step logmill group describe notifiers
