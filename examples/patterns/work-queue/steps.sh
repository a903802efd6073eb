step logmill apply
step logmill produce pictures --file pictures.ndjson --key-from /id
background worker logmill queue work thumbnails --concurrency 4 -- sh thumbnail.sh
eventually "not a picture" logmill dlq show thumbnails
eventually "thumbnail of p-4" grep "thumbnail of" "$work/worker.log"
