background tax python3 tax.py --port 0
TAX_SERVICE=$(printed tax "listening on ([0-9.:]+)")
export TAX_SERVICE

# The price of gpu is ten times too high, and that of sms is missing.
step env "PRICES=api=1 storage=3 gpu=400" logmill apply .
step logmill produce usage --file usage.ndjson --key-from /customer
eventually "sms" logmill dlq show daily
step logmill module advance-watermark daily --to 2026-03-09T00:00:00Z --yes
consume invoices 2

step logmill apply . --yes
step logmill replay daily --from earliest --apply --refetch --yes
step logmill consume invoices --corrected

# A record arrives after its week was invoiced.
step logmill produce usage --file late.ndjson --key-from /customer
eventually "late" logmill dlq show daily
step logmill replay daily --from earliest --apply --refetch --admit-late --yes
step logmill consume invoices --corrected
step cat "$work/tax.log"
