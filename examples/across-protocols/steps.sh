need_python "pika, confluent_kafka, google.cloud.pubsub_v1, redis" 'pika>=1.5' confluent-kafka google-cloud-pubsub redis

step logmill token create anonymous --allow admin --topic '*'
step logmill apply
step python3 publish.py "amqp://guest:guest@$(address amqp)"
step python3 read.py "$(address kafka)" 2
PUBSUB_EMULATOR_HOST=$(address pubsub) step python3 publish_pubsub.py
step python3 read_redis.py "redis://$(address redis)" 3
step logmill dlq show invoice
