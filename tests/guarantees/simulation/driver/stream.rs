//! Operations on the stream module and its topics.

use logmill_model::{
    Backoff, DeploymentPatch, EventTime, Header, Offset, Order, OutputGrant, Record, StartPosition,
    TopicName, TopicPolicy, World,
};
use logmill_service::{Batches, WriteOrder, ops};
use logmill_wire::{DeployRequest, ImpactKind, Mode, ReplayRequest, ReplayState};

use super::deployments::parsed;
use super::{Driver, module};
use crate::feature::Feature;
use crate::model::stream::{
    FOLLOWER, LATE, LETTERS, NAME, REPORTS, ROWS, SIDES, Stream, TIME_HEADER,
};
use crate::operation::{
    BACKOFF_MS, GRACE_MS, IDLE_MS, Operation, Place, StreamInput, StreamOperation, StreamSpec,
};
use crate::violation::{Checked, ensure};

fn topic(name: &str) -> TopicName {
    name.parse().unwrap()
}

fn record_at(time_ms: u64) -> Record {
    Record { headers: vec![Header::new(TIME_HEADER, time_ms.to_string())], ..Record::default() }
}

fn patch(spec: StreamSpec, revision: u32) -> DeploymentPatch {
    let mut config = vec![("revision".to_owned(), revision.to_string())];
    config.extend((revision % 2 == 1).then(|| ("fixed".to_owned(), String::new())));
    DeploymentPatch {
        on: Some(SIDES.map(topic).into()),
        out: Some(vec![OutputGrant { alias: Some("out".to_owned()), topic: topic(REPORTS) }]),
        dlq: Some(topic(LETTERS)),
        tables: Some(vec![topic(ROWS)]),
        config: Some(config),
        max_attempts: Some(2),
        backoff: Some(Backoff::Fixed(BACKOFF_MS)),
        order: Some(if spec.by_key { Order::Key } else { Order::Partition }),
        event_time: spec.event_time.then(|| EventTime::Header(TIME_HEADER.to_owned())),
        grace_ms: spec.event_time.then_some(GRACE_MS),
        idle_ms: (spec.event_time && spec.idle).then_some(IDLE_MS),
        // The deadline is real time, and the machine may be busy.
        deadline_ms: Some(60_000),
        memory_bytes: Some(4 << 20),
        ..DeploymentPatch::default()
    }
}

impl Driver {
    pub(super) fn stream(&mut self) -> &mut Stream {
        self.model.stream.as_mut().unwrap()
    }

    /// Notes that a feature has acted on the stream module, if that has handled records.
    pub(super) fn mark_stream(&mut self, feature: Feature) {
        if self.model.stream.as_ref().is_some_and(Stream::has_reports) {
            self.model.exercised.mark_stream(feature);
        }
    }

    pub(super) async fn perform_on_stream(&mut self, operation: &StreamOperation) -> Checked {
        let exists = self.model.stream.is_some();
        match operation {
            StreamOperation::Create(spec) if !exists => self.create_stream(*spec).await?,
            StreamOperation::Create(_) => {}
            _ if !exists => {}
            StreamOperation::Produce { side, records } => self.produce_side(*side, records).await?,
            StreamOperation::Row { key } => {
                let value = Some(self.stream().next_number().to_string().into());
                let row = Record { key: Some(key.clone().into()), value, ..Record::default() };
                self.broker.produce(&topic(ROWS), None, &[row]).await?;
            }
            StreamOperation::Grow { side } => self.grow_side(*side).await?,
            StreamOperation::Deploy => {
                self.stream().revision += 1;
                self.deploy_stream().await?;
                self.mark_stream(Feature::Deploy);
            }
            StreamOperation::Pause => {
                self.broker.call(ops::ModulePause { name: parsed(NAME) }).await?;
                self.stream().is_paused = true;
                self.mark_stream(Feature::Pause);
            }
            StreamOperation::Resume => {
                let resume =
                    ops::ModuleResume { name: parsed(NAME), skip_lost: false, owner: None };
                self.broker.call(resume).await?;
                self.stream().is_paused = false;
            }
            StreamOperation::Redrive { letter } => self.redrive_stream(*letter).await?,
            StreamOperation::Replay => self.replay_stream().await?,
            StreamOperation::Repair => self.repair_stream().await?,
        }
        Ok(())
    }

    async fn create_stream(&mut self, spec: StreamSpec) -> Checked {
        let place = self.model.layout.streams;
        for side in SIDES {
            let create =
                ops::TopicCreate { partitions: spec.lanes, ..self.creation(topic(side), place) };
            self.broker.call(create).await?;
        }
        let policy = TopicPolicy { compact: true, ..TopicPolicy::default() };
        self.broker
            .call(ops::TopicCreate { policy, ..self.creation(topic(ROWS), Place::FIRST) })
            .await?;
        self.create_topic(topic(REPORTS), Place::FIRST).await?;
        self.create_topic(topic(LETTERS), place).await?;
        self.model.stream = Some(Stream::new(spec));
        self.deploy_stream().await?;
        if spec.follower { self.create_follower().await } else { Ok(()) }
    }

    async fn create_follower(&self) -> Checked {
        self.create_topic(topic(LATE), Place::FIRST).await?;
        let digest = self.broker.upload(module::upload_stream()).await?;
        let patch = DeploymentPatch {
            on: Some(vec![topic(REPORTS)]),
            out: Some(vec![OutputGrant { alias: Some("out".to_owned()), topic: topic(LATE) }]),
            dlq: Some(topic(LATE)),
            config: Some(vec![("follows".to_owned(), String::new())]),
            event_time: Some(EventTime::Upstream),
            deadline_ms: Some(60_000),
            memory_bytes: Some(4 << 20),
            ..DeploymentPatch::default()
        };
        let request = DeployRequest {
            world: Some(World::Consumer),
            patch,
            ..DeployRequest::new(parsed(FOLLOWER), digest)
        };
        self.broker.call(ops::ModuleDeploy(Box::new(request))).await?;
        Ok(())
    }

    /// Deploys the current revision, which also resumes the module.
    async fn deploy_stream(&mut self) -> Checked {
        let digest = self.broker.upload(module::upload_stream()).await?;
        let Stream { spec, revision, .. } = *self.stream();
        let request = DeployRequest {
            world: Some(World::Consumer),
            patch: patch(spec, revision),
            mode: Mode::Force,
            ..DeployRequest::new(parsed(NAME), digest)
        };
        self.broker.call(ops::ModuleDeploy(Box::new(request))).await?;
        self.stream().is_paused = false;
        Ok(())
    }

    async fn produce_side(&mut self, side: usize, inputs: &[StreamInput]) -> Checked {
        let (mut ids, mut records) = (Vec::new(), Vec::new());
        for StreamInput { key, script, age_ms } in inputs {
            let id = format!("s{}", self.stream().next_number());
            records.push(Record {
                key: Some(key.clone().into()),
                value: Some(format!("{id} {script}").into()),
                ..record_at(self.model.now_ms - age_ms)
            });
            ids.push(id);
        }
        self.arm_crash();
        let result = self.broker.produce(&topic(SIDES[side]), None, &records).await;
        if self.unless_crashed(result)?.is_some() {
            self.stream().acknowledged.extend(ids);
        }
        Ok(())
    }

    async fn grow_side(&mut self, side: usize) -> Checked {
        let partitions = 2 * self.stream().spec.lanes;
        if std::mem::replace(&mut self.stream().partitions[side], partitions) < partitions {
            let alter = ops::TopicAlter {
                partitions: Some(partitions),
                ..ops::TopicAlter::new(topic(SIDES[side]))
            };
            let impacts = self.apply(alter.into()).await?.impacts;
            let only_remaps =
                impacts.iter().all(|impact| impact.key.kind == ImpactKind::RemapsKeys);
            ensure!(only_remaps, "the keys of a stream module stay in their lane", "{impacts:?}");
            self.mark_stream(Feature::Partitions);
        }
        Ok(())
    }

    async fn redrive_stream(&mut self, number: usize) -> Checked {
        let Some(((partition, offset), id)) = self.stream().open_letter(number) else {
            return Ok(());
        };
        let offsets = vec![Offset(offset)];
        let redrive = ops::DlqRedrive {
            name: parsed(NAME),
            partition,
            offsets,
            mode: Mode::Force,
            force: false,
            reason: None,
            accept: Default::default(),
            changed_calls: None,
        };
        let marked = self.broker.call(redrive).await?;
        let rule = "an open dead letter of a stream module can be redriven";
        ensure!(marked.marked == 1, rule, "{id} at {LETTERS}/{partition}@{offset}: {marked:?}");
        self.stream().redriven.insert((partition, offset), id);
        self.mark_stream(Feature::Redrive);
        Ok(())
    }

    async fn replay_stream(&mut self) -> Checked {
        let request = ReplayRequest::new(parsed(NAME), StartPosition::Earliest);
        let replay = self.broker.call(ops::ReplayStart(request)).await?.replay;
        let described = self.wait_for_replay(replay).await?;
        let rule = "a replay of a stream module completes";
        ensure!(described.state == ReplayState::Done, rule, "{described:?}");
        // Other revisions may have handled the records differently.
        if self.stream().revision == 0 {
            let rule = "a replay of the same stream module decides the same";
            ensure!(described.counts.differences == 0, rule, "{described:?}");
            self.mark_stream(Feature::Replay);
        }
        Ok(())
    }

    /// Resumes the stream module, and lets its watermark catch up with the clock.
    pub(super) async fn unblock_stream(&mut self) -> Checked {
        let unfinished = self.model.stream.as_ref().filter(|stream| stream.unfinished().is_some());
        let Some(&Stream { spec, is_paused, partitions, .. }) = unfinished else { return Ok(()) };
        if is_paused {
            self.step(&Operation::Stream(StreamOperation::Resume)).await?;
        }
        let records = [record_at(self.model.now_ms)];
        for (side, count) in SIDES.into_iter().zip(partitions).filter(|_| spec.event_time) {
            let writer = self.broker.caller.writer(&topic(side))?;
            for partition in 0..count {
                let batches = Batches::new(&records, Some(partition), count).unwrap();
                writer.write(batches, WriteOrder::Relaxed).await?.await?;
            }
        }
        Ok(())
    }
}
