step logmill apply
step logmill produce github.events --file ../data/github-webhooks.jsonl --key-from /payload/repository/full_name \
    --value-from /payload --header-from event=/event --header-from delivery=/delivery
consume triage.alerts 16
eventually "the issue has no state" logmill dlq show triage
