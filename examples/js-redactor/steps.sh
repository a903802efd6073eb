step logmill apply
step logmill produce tickets --file tickets.ndjson
consume tickets.redacted 4
