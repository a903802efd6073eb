background stub python3 stub.py 0
LLM=$(printed stub "listening on ([0-9.:]+)")
export LLM
step logmill apply
step logmill produce github.events --file ../data/github-webhooks.jsonl --key-from /delivery \
    --value-from /payload --header-from event=/event
step logmill module describe labeler
consume github.labeled 58
step logmill replay labeler --from earliest
