step logmill apply
step logmill produce payments --file payments.ndjson --key-from /card
consume payments.review 1
step logmill module state score ls
