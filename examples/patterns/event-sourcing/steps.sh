step logmill apply
step logmill produce account.commands --file commands.ndjson --key-from /account
consume account.events 5
step logmill module state account ls
