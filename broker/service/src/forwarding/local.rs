//! Runs forwarded requests in the shards that this broker owns.
//!
//! A request comes from another broker, or from this broker if it owns the shard itself. It runs
//! with the rights of the client, through the same handles and operations as a direct request. A
//! *pinned* caller is restricted to one shard.

use bytes::Bytes;
use logmill_engine::{Observed, Polled};
use logmill_model::{
    BatchBuilder, CorrectedPage, DeploymentName, DeploymentSpec, Envelope, Offset, ReadRecord,
    ReadRecords, Record, RecordBatch, RecordSource, Search, SearchPage, StartPosition, TopicName,
};
use logmill_wire::{
    Change, CorrectedRead, DeadLetterEdit, DeadLettersMarked, ErrorCode, Fault, Mode,
    ModuleLogLine, QueuePoll, Request, ResetRequest, Response, ops,
};

use super::messages::Embedded;
use super::requests::ForwardedHandler;
use crate::Result;
use crate::batches::{Batches, Published, SentBatches};
use crate::caller::Caller;
use crate::caller::attempts::{ChangeError, ChangeOutcome};
use crate::handlers::dead_letters::DlqEdit;
use crate::handlers::lanes::{CheckReset, LogPart, PollPart, Watch};
use crate::handlers::queues::{QueueNotePurge, QueuePurge, QueueRedrive, QueueStats};
use crate::handlers::topics::TopicAutoCreate;
use crate::handles::scan::Scan;
use crate::handles::writer::WriteOrder;
use crate::limits::{CHUNK_BYTES_MIN, HTTP_RESPONSE_BYTES_MAX};
use crate::spread::Parts;

/// Serves a request in the shard that the caller is pinned to, or else in the local shard that has its resource.
pub(super) struct LocalShards<'a>(pub(super) &'a Caller);

impl ForwardedHandler for LocalShards<'_> {
    type Error = Fault;

    async fn control(&self, request: Embedded<Request>) -> Result<Embedded<Response>> {
        self.0.dispatch(request.0).await.map(Embedded)
    }

    async fn queues(&self) -> Result<Vec<(DeploymentName, DeploymentSpec)>> {
        Ok(self.0.queues().list_local())
    }

    async fn read(
        &self,
        topic: TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> Result<ReadRecords> {
        let caller = self.0;
        let reader = caller.reader(&topic)?;
        let mut scan = Scan::new(reader.offset(partition, from).await?, max);
        let mut records = Vec::new();
        let take = |offset, append_ts, record: Record| {
            let bytes = BatchBuilder::encoded_bytes(&record);
            records.push(ReadRecord { offset, append_ts, record });
            Ok(bytes)
        };
        let mut memory = caller.identity().peer().responses.permit();
        scan.read(&reader, partition, &mut memory, take).await?;
        let Scan { next, start, end, .. } = scan;
        Ok(ReadRecords { records, next, start, end })
    }

    async fn read_corrected(
        &self,
        topic: TopicName,
        partition: u32,
        from: StartPosition,
        after: Option<Offset>,
        max: usize,
    ) -> Result<CorrectedPage> {
        let caller = self.0;
        let read = CorrectedRead { after, ..CorrectedRead::default() };
        let mut view =
            caller.reader(&topic)?.subscribe(partition, from, None, Some(read), None).await?;
        let mut memory = caller.identity().peer().responses.permit();
        let mut page = CorrectedPage { records: Vec::new(), has_more: true };
        let mut bytes = 0;
        while page.has_more {
            memory.grow_for_read(bytes + CHUNK_BYTES_MIN).await;
            let chunk = view.next(CHUNK_BYTES_MIN).await?;
            for stored in &chunk.batches {
                let Envelope { base_offset, append_ts, .. } = stored.envelope;
                for (delta, record) in stored.batch.decompressed()?.to_records() {
                    if page.records.len() == max || bytes >= HTTP_RESPONSE_BYTES_MAX {
                        return Ok(page);
                    }
                    let size = BatchBuilder::encoded_bytes(&record);
                    caller.identity().meter().record_sent(1, size);
                    bytes += size;
                    let offset = RecordBatch::offset_at(base_offset, delta);
                    page.records.push(ReadRecord { offset, append_ts, record });
                }
            }
            page.has_more = chunk.next != CorrectedRead::END;
        }
        Ok(page)
    }

    async fn search(&self, topic: TopicName, search: Search) -> Result<SearchPage> {
        let caller = self.0;
        if let Some(searching) = Parts::search(caller, &topic, &search) {
            return searching.await;
        }
        let reader = caller.reader(&topic)?;
        reader.search(&search).await
    }

    async fn produce(&self, topic: TopicName, record: Record) -> Result<RecordSource> {
        let caller = self.0;
        let writer = caller.writer(&topic)?;
        let partitions = writer.partitions(None).await?;
        let batches = Batches::new(std::slice::from_ref(&record), None, partitions)?;
        let stored = writer.write(batches, WriteOrder::Relaxed).await?.await?;
        let positions = stored.into_positions().expect("one record does not span shards");
        let Published { partition, offset, .. } = positions[0];
        Ok(RecordSource { topic: topic.to_string(), partition, offset })
    }

    async fn publish(&self, topic: TopicName, batches: SentBatches) -> Result<Vec<Published>> {
        self.0.writer(&topic)?.publish_here(batches).await
    }

    async fn original(
        &self,
        topic: TopicName,
        partition: u32,
        offset: Offset,
    ) -> Result<Option<Record>> {
        self.0.writer(&topic)?.read_here(partition, offset).await
    }

    async fn edit(&self, edit: DeadLetterEdit, value: Bytes) -> Result<Offset> {
        self.0.call(DlqEdit { edit, value }).await
    }

    async fn history(&self, chart: Option<DeploymentName>) -> Result<(Option<u32>, Bytes)> {
        let caller = self.0;
        let service = &caller.identity().peer().service;
        let starting = || Fault::new(ErrorCode::Unavailable, "the broker is starting; try again");
        let source = service.forwarding.history.get().ok_or_else(starting)?;
        Ok((service.own_id(), source(chart.as_ref())))
    }

    async fn auto_create(&self, topic: TopicName) -> Result<()> {
        self.0.call(TopicAutoCreate { topic }).await
    }

    async fn change(
        &self,
        change: Change,
        mode: Mode,
        observed: Vec<Observed>,
    ) -> Result<ChangeOutcome> {
        match self.0.topology()?.apply_if_current(vec![change.into()], mode, observed).await {
            Ok(_) => Ok(ChangeOutcome::Applied),
            Err(ChangeError::Conflict) => Ok(ChangeOutcome::Conflict),
            Err(ChangeError::Failed(fault)) => Err(fault),
        }
    }

    async fn poll(&self, poll: QueuePoll) -> Result<Polled> {
        self.0.call(PollPart(poll)).await
    }

    async fn watch(&self, queue: DeploymentName) -> Result<()> {
        self.0.call(Watch(queue)).await
    }

    async fn stats(&self, queue: DeploymentName) -> Result<QueueStats> {
        self.0.queues().open(queue, None)?.local_stats().await
    }

    async fn purge(&self, name: DeploymentName) -> Result<()> {
        self.0.call(QueuePurge { name }).await
    }

    async fn note_purge(&self, name: DeploymentName) -> Result<()> {
        self.0.call(QueueNotePurge(name)).await
    }

    async fn redrive(&self, redrive: ops::DlqRedrive) -> Result<DeadLettersMarked> {
        self.0.call(QueueRedrive(redrive)).await
    }

    async fn check_reset(&self, reset: ResetRequest) -> Result<()> {
        self.0.call(CheckReset(reset)).await
    }

    async fn log(&self, request: ops::ModuleLogs, floor: u64) -> Result<(Vec<ModuleLogLine>, u64)> {
        self.0.call(LogPart(request, floor)).await
    }
}
