step logmill apply
step logmill produce signups --file signups.ndjson --key-from /region
consume mail.welcome 3
consume crm.companies 1
consume gdpr.requests 2
