//! Tests of messages.

use logmill_model::{
    Counts, DedupeWindow, DeliverAt, DeploymentPatch, DeploymentSpec, DiskLevel, Epoch, LogLevel,
    ModuleDescription, ModuleDigest, ModuleLimits, Offset, OnExpired, OnFull, Order, OutputGrant,
    Placement, PlacementRequest, PolicyChange, Record, RecordFilter, RetentionLimit, ScheduleId,
    Secret, ShardId, StartPosition, Timestamp, TopicPolicy, Unrouted, WebhookScheme, World,
};
use proptest::prelude::*;

use super::*;
use crate::{
    BrokerStatus, CronDescription, CronEntry, DelayedRecord, DeployRequest, DeploymentDescription,
    DeploymentStatus, Hello, LaneDescription, LaneState, Limits, LostOffsets, Mode, ModuleLogLine,
    MovedLane, PartitionDescription, ProduceOpen, ProduceOpened, Request, ResetRequest, Response,
    ScheduleDescription, ScheduleRequest, SchedulesPage, StartOffset, SubscribeOpen,
    SubscribeOpened, TopicDescription, Upload, Welcome, ops,
};

fn round_trip<M: Message + PartialEq + std::fmt::Debug>(message: M) {
    let bytes = message.to_bytes().unwrap();
    assert_eq!(M::from_bytes(&bytes).unwrap(), message);
}

fn name<T: std::str::FromStr>(text: &str) -> T
where
    T::Err: std::fmt::Debug,
{
    text.parse().unwrap()
}

fn deploy_request() -> DeployRequest {
    DeployRequest {
        declared: None,
        shard_offset: Some(1),
        mode: Mode::Force,
        name: name("triage"),
        digest: Some(ModuleDigest([0xab; 32])),
        world: Some(World::Consumer),
        config_set: vec![("tag".into(), "us".into())],
        config_unset: vec!["region".into()],
        paused: true,
        note: None,
        patch: DeploymentPatch {
            max_state_bytes: Some(1 << 20),
            on: Some(vec![name("github.events")]),
            out: Some(vec![OutputGrant { alias: Some("a".into()), topic: name("alerts") }]),
            config: Some(vec![("team".into(), "core".into())]),
            from: Some(StartPosition::Offset(Offset(7))),
            max_attempts: Some(3),
            backoff: Some(name("list:1s,2s")),
            order: Some(Order::Key),
            max_parked: Some(7),
            dlq: None,
            idempotency: Some(name("header:id")),
            idempotency_window_ms: Some(5),
            unrouted: Some(Unrouted::Refuse),
            allow_http: Some(vec!["a.com".into()]),
            allow_private: Some(true),
            secrets: Some(vec![("token".into(), "env:TOKEN".into())]),
            deadline_ms: Some(u64::MAX),
            ..DeploymentPatch::default()
        },
        owner: None,
        complete: false,
        queue_topic: None,
    }
}

fn policy() -> TopicPolicy {
    TopicPolicy {
        kafka_cleanup: None,
        retention_time_ms: Some(u64::MAX),
        dedupe_window_ms: None,
        dedupe_scope: logmill_model::IdempotencyScope::Topic,
        retention_bytes: None,
        compact: true,
        route_only: false,
        on_full: OnFull::Reject,
        on_unprocessed: Some(logmill_model::OnUnprocessed::Wait),
        remove_processed: false,
        allow_discards: false,
        max_record_bytes: None,
        ttl_ms: Some(9),
        on_expired: OnExpired::DeadLetter,
    }
}

fn topic() -> TopicDescription {
    let start = Offset(0);
    let end = Offset(u64::MAX);
    let bytes = 1;
    let partition =
        PartitionDescription { partition: 1, start, end, stable_end: None, bytes, lost: 0 };
    let name = name("t");
    let created_ts = Timestamp(9);
    let policy = policy();
    TopicDescription {
        name,
        created_ts,
        policy,
        partitions: vec![partition; 3],
        placement: Placement { shard_offset: 2, spread: false },
        shard: Some(ShardId(2)),
        webhook: None,
        webhook_key: None,
        owner: None,
        shards: Vec::new(),
        kafka_settings: Default::default(),
        labels: Default::default(),
        gateway: None,
        exchange: None,
        corrections: 0,
    }
}

fn deployment() -> DeploymentDescription {
    let mut settings = DeploymentSpec::new(&name("triage"), World::Consumer);
    settings.on = vec![name("t")];
    settings.config = vec![("k".into(), "v".into())];
    let consumer = settings.consumer_mut().unwrap();
    consumer.idempotency = name("json:/id");
    consumer.idempotency_window_ms = 1000;
    DeploymentDescription {
        sessions: 0,
        own_topics: Vec::new(),
        expression_failures: None,
        malformed: None,
        name: name("triage"),
        world: World::Consumer,
        state: DeploymentStatus::Failed,
        reason: Some("no memory".into()),
        active_version: 2,
        digest: Some(ModuleDigest([1; 32])),
        settings,
        limits: ModuleLimits::default(),
        sources: vec![name("t")],
        lanes: vec![LaneDescription {
            topic: name("t"),
            partition: 0,
            cursor: Offset(1),
            lag: 2,
            parked: 3,
            in_flight: 4,
            state: LaneState::Lost,
            lost: Some(LostOffsets { from: Offset(1), to: Offset(2) }),
            removed_ts: None,
            blocked_at: None,
            waiting: None,
        }],
        stream_lanes: Vec::new(),
        counts: Counts { done: 5, ..Counts::default() },
        open_dead_letters: 6,
        requests: Some(crate::RequestsDescription { waiting: 3, ..Default::default() }),
        owner: None,
        stale_sources: ["orders".parse().unwrap()].into(),
    }
}

fn alter(change: PolicyChange) -> Request {
    let partitions = None;
    Request::TopicAlter(ops::TopicAlter {
        topic: name("t"),
        change,
        partitions,
        mode: Mode::Force,
        owner: None,
        kafka_settings: Default::default(),
        labels: Default::default(),
        gateway: None,
        exchange: None,
        webhook_key: None,
    })
}

#[test]
fn requests_that_define_topics_round_trip() {
    for request in [
        Request::TopicWebhook(ops::TopicWebhook {
            mode: Mode::Force,
            topic: name("t"),
            webhook: Some((WebhookScheme::GitHub, Secret::new("s"))),
            owner: None,
        }),
        Request::TopicWebhook(ops::TopicWebhook {
            topic: name("t"),
            webhook: None,
            mode: Mode::default(),
            owner: None,
        }),
        Request::TopicCreate(ops::TopicCreate {
            topic: name("t"),
            partitions: 4096,
            policy: policy(),
            placement: PlacementRequest::default(),
            owner: None,
            kafka_settings: Default::default(),
            labels: Default::default(),
            gateway: None,
            exchange: None,
        }),
        Request::TopicCreate(ops::TopicCreate {
            topic: name("t"),
            partitions: 1,
            policy: TopicPolicy::default(),
            placement: PlacementRequest { shard_offset: Some(2), spread: Some(false) },
            owner: None,
            kafka_settings: Default::default(),
            labels: Default::default(),
            gateway: None,
            exchange: None,
        }),
        alter(PolicyChange::default()),
        alter(PolicyChange {
            kafka_cleanup: None,
            retention_time_ms: Some(RetentionLimit::Of(1)),
            retention_bytes: Some(RetentionLimit::Unlimited),
            compact: Some(false),
            route_only: None,
            on_full: Some(OnFull::DropOldest),
            on_unprocessed: Some(logmill_model::OnUnprocessed::Drop),
            remove_processed: None,
            allow_discards: None,
            max_record_bytes: None,
            dedupe_window_ms: Some(DedupeWindow::Of(5)),
            dedupe_scope: Some(logmill_model::IdempotencyScope::Key),
            ttl_ms: Some(RetentionLimit::Unlimited),
            on_expired: Some(OnExpired::Drop),
        }),
    ] {
        round_trip(request);
    }
}

#[test]
fn every_other_request_round_trips() {
    let deployment = || name("triage");
    for request in [
        Request::ProducerRegister(ops::ProducerRegister { name: None }),
        Request::ProducerRegister(ops::ProducerRegister { name: Some("billing".parse().unwrap()) }),
        Request::TopicLs(ops::TopicLs),
        Request::TopicDescribe(ops::TopicDescribe { topic: name("t") }),
        Request::TopicDelete(ops::TopicDelete { topic: name("t"), owner: None }),
        Request::Status(ops::Status),
        Request::ClockAccept(ops::ClockAccept { mode: Mode::default() }),
        Request::Backup(ops::Backup {
            to: Some("/var/backups/logmill".into()),
            keep: "7".parse().ok(),
            verify_all: true,
        }),
        Request::ModuleDeploy(ops::ModuleDeploy(deploy_request().into())),
        Request::SecretsStatus(ops::SecretsStatus),
        Request::SecretsReencrypt(ops::SecretsReencrypt),
        Request::ModuleLs(ops::ModuleLs),
        Request::QueueLs(ops::QueueLs),
        Request::ModuleDescribe(ops::ModuleDescribe { name: deployment() }),
        Request::ModulePause(ops::ModulePause { name: deployment() }),
        Request::ModuleResume(ops::ModuleResume {
            name: deployment(),
            skip_lost: false,
            owner: None,
        }),
        Request::ModuleResume(ops::ModuleResume {
            name: deployment(),
            skip_lost: true,
            owner: None,
        }),
        Request::ModuleReset(ops::ModuleReset(ResetRequest {
            mode: Mode::Force,
            name: deployment(),
            to: StartPosition::Ago(60_000),
            topic: Some(name("t")),
            partition: Some(1),
            forget_claims: None,
            forget_state: Some(true),
        })),
        Request::Trace(ops::Trace { topic: name("t"), partition: 1, offset: Offset(2) }),
        Request::ModuleDelete(ops::ModuleDelete {
            name: deployment(),
            owner: None,
            discards_messages: false,
        }),
        Request::ModuleLogs(ops::ModuleLogs {
            name: deployment(),
            after: None,
            max: 10,
            wait_ms: 0,
        }),
        Request::ModuleLogs(ops::ModuleLogs {
            name: deployment(),
            after: Some(0),
            max: 10,
            wait_ms: 500,
        }),
    ] {
        round_trip(request);
    }
}

#[test]
fn a_request_for_a_webhook_round_trips() {
    let deployment = || name("triage");
    for request in [
        Request::WebhookAlter(ops::WebhookAlter(Box::new(crate::AlterWebhook::new(deployment())))),
        Request::WebhookRotate(ops::WebhookRotate { name: deployment(), headers: Vec::new() }),
        Request::WebhookCreate(ops::WebhookCreate(Box::new(crate::CreateWebhook {
            shard_offset: Some(1),
            name: deployment(),
            on: vec![name("t")],
            url: "https://example.com".into(),
            filter: Some(deployment()),
            expression: Some("key == 'k'".into()),
            allow_private: true,
            from: Some(StartPosition::Latest),
            max_attempts: Some(3),
            backoff: Some(logmill_model::Backoff::Fixed(1)),
            order: None,
            rate: None,
            concurrency: None,
            timeout_ms: None,
            headers: vec![crate::WebhookHeader {
                name: "x-key".into(),
                value: Some(Secret::new("k")),
                is_secret: true,
            }],
            owner: None,
            paused: false,
        }))),
    ] {
        round_trip(request);
    }
}

fn deployed() -> crate::Deployed {
    crate::Deployed {
        name: name("triage"),
        version: 1,
        digest: Some(ModuleDigest([9; 32])),
        start: vec![StartOffset {
            topic: name("t"),
            partition: 0,
            offset: Offset(3),
            parked: 0,
            skipped: 3,
        }],
        created: vec![name("t")],
        previous_version: Some(0),
        is_stream: false,
        changed: vec![crate::SettingChange {
            setting: "config.tag".into(),
            before: None,
            after: Some("us".into()),
        }],
    }
}

#[test]
fn every_response_round_trips() {
    let status = BrokerStatus {
        version: "0.1.0".into(),
        cluster: "c".into(),
        epoch: 1,
        uptime_ms: 2,
        journal_bytes: 3,
        disk_free_bytes: u64::MAX,
        disk: logmill_model::DiskUsage { used_bytes: 9, ..Default::default() },
        disk_level: DiskLevel::Critical,
        durable_csn: 5,
        open_dead_letters: 6,
        corrupt: Vec::new(),
        unreadable_webhook_secrets: Vec::new(),
        unreadable_access_keys: Vec::new(),
        backups: None,
        waiting_replays: Vec::new(),
        retention_holds: Vec::new(),
        history_holds: Vec::new(),
        deletion: Vec::new(),
        stalled_shards: Vec::new(),
        open_transactions: Vec::new(),
        budgets: Vec::new(),
        panics: vec![crate::TaskPanics {
            task: "cron".into(),
            deployment: None,
            count: 1,
            age_ms: 2,
        }],
        backup: Some(crate::BackupProgress { done_bytes: 1, total_bytes: 2 }),
        clock_unconfirmed: None,
        held: None,
        clock_jump: Some(crate::ClockJump { wall: Timestamp(9), believed: Timestamp(8) }),
        topics: vec![topic()],
        deployments: vec![deployment()],
        forwarding: Vec::new(),
    };
    let line = ModuleLogLine {
        sequence: 0,
        ts: Timestamp(1),
        level: LogLevel::Warn,
        topic: Some("t".into()),
        partition: Some(0),
        offset: None,
        attempt: Some(1),
        text: "é".into(),
    };
    let module = ModuleDescription {
        digest: ModuleDigest([9; 32]),
        bytes: 46_000,
        worlds: World::ALL.into(),
        is_stream: true,
        imports: vec!["logmill:module/host@1.0.0".into()],
        compile_ms: 31,
    };
    let lost = LostOffsets { from: Offset(3), to: Offset(9) };
    let skipped = crate::SkippedLane { topic: name("t"), partition: 1, lost };
    for response in [
        Response::Done,
        Response::from(topic()),
        Response::Topics(vec![topic(), topic()]),
        Response::Status(status.into()),
        Response::Deployed(deployed()),
        Response::Webhook(crate::WebhookSecret {
            name: name("triage"),
            version: 2,
            secret: Secret::new("whsec_"),
            previous_until: Some(Timestamp(1)),
        }),
        Response::Deployment(deployment().into()),
        Response::Deployments(vec![deployment()]),
        Response::Log(vec![line]),
        Response::Moved(vec![MovedLane {
            topic: name("t"),
            partition: 1,
            from: Offset(2),
            to: Offset(3),
        }]),
        Response::Skipped(vec![skipped]),
        Response::Module(module),
    ] {
        round_trip(response);
    }
}

#[test]
fn dead_letter_messages_round_trip() {
    let deployment = || name("triage");
    for request in [
        Request::DlqLs(ops::DlqLs {
            name: deployment(),
            partition: 3,
            from: Offset(4),
            to: None,
            max: 5,
        }),
        Request::DlqLs(ops::DlqLs {
            name: deployment(),
            partition: 0,
            from: Offset(0),
            to: Some(Offset(9)),
            max: 1,
        }),
        Request::DlqRedrive(ops::DlqRedrive {
            name: deployment(),
            partition: 3,
            offsets: vec![Offset(4), Offset(7)],
            mode: Mode::default(),
            force: false,
            reason: None,
            accept: Default::default(),
            changed_calls: None,
        }),
        Request::DlqRedrive(ops::DlqRedrive {
            name: deployment(),
            partition: 3,
            offsets: Vec::new(),
            mode: Mode::DryRun,
            force: true,
            reason: None,
            accept: Default::default(),
            changed_calls: None,
        }),
        Request::DlqPurge(ops::DlqPurge {
            name: deployment(),
            partition: 3,
            offsets: vec![Offset(4)],
        }),
    ] {
        round_trip(request);
    }
    let dead_letter = crate::DeadLetterSummary {
        offset: Offset(7),
        status: crate::DeadLetterStatus::Redriven,
        reason: "trap".into(),
        latest_reason: Some("rejected".into()),
        probable_duplicate: true,
        event_ts: Some(Timestamp(5)),
        source: logmill_model::RecordSource { topic: "t".into(), partition: 1, offset: Offset(3) },
    };
    let page = crate::DeadLettersPage { dead_letters: vec![dead_letter], next: Some(Offset(8)) };
    let left = crate::SkippedDeadLetters { why: "full".into(), offsets: vec![Offset(3)] };
    let marked = crate::DeadLettersMarked {
        marked: 3,
        superseded: 2,
        no_room: vec![left],
        ..crate::DeadLettersMarked::default()
    };
    for response in
        [Response::DeadLetters(page), Response::Marked(marked), Response::Edited(Offset(8))]
    {
        round_trip(response);
    }
}

#[test]
fn messages_about_time_round_trip() {
    let record = Record {
        key: Some(Bytes::from_static(b"\xff")),
        value: None,
        headers: vec![logmill_model::Header::new("h", &b"\xfe"[..])],
        create_ts: Timestamp(3),
    };
    let id = ScheduleId::new(ShardId(0), Epoch(7), 65);
    let create = |deliver, partition| {
        let record = record.clone();
        Request::ScheduleCreate(ops::ScheduleCreate(
            ScheduleRequest { topic: name("t"), partition, record, deliver }.into(),
        ))
    };
    let cron = CronEntry {
        name: name("c"),
        topic: name("t"),
        expression: "* * * * *".into(),
        timezone: "UTC".into(),
        record: record.clone(),
        missed: None,
        owner: None,
    };
    for request in [
        create(DeliverAt::Time(Timestamp(u64::MAX)), None),
        create(DeliverAt::Delay(5), Some(2)),
        Request::ScheduleLs(ops::ScheduleLs { topic: Some(name("t")), max: 5 }),
        Request::ScheduleDescribe(ops::ScheduleDescribe { id }),
        Request::ScheduleCancel(ops::ScheduleCancel { id }),
        Request::CronCreate(ops::CronCreate(cron.clone().into())),
        Request::CronLs(ops::CronLs),
        Request::CronDelete(ops::CronDelete { name: name("c"), owner: None }),
    ] {
        round_trip(request);
    }
    let topic = name("t");
    let deliver_ts = Timestamp(9);
    let schedule = ScheduleDescription { id, topic, deliver_ts, duplicate: true };
    let cron =
        CronDescription { entry: cron, last_ts: None, next: vec![Timestamp(8)], skipped: None };
    for response in [
        Response::Schedule(schedule.clone()),
        Response::Schedules(SchedulesPage { schedules: vec![schedule.clone()], total: 7 }),
        Response::Delayed(DelayedRecord { schedule, record }.into()),
        Response::Canceled(false),
        Response::Cron(cron.clone().into()),
        Response::Crons(vec![cron]),
    ] {
        round_trip(response);
    }
}

#[test]
fn stream_messages_round_trip() {
    round_trip(Hello { version: 1, client: "c".into(), token: "t".into(), shard: ShardId(0) });
    let limits = Limits {
        record_bytes_max: 1,
        batch_bytes_max: 2,
        module_bytes_max: 3,
        streams_max: 4,
        produce_bytes_max: 5,
    };
    let server = "0.1.0".into();
    let shard = ShardId(0);
    let epoch = Epoch(7);
    round_trip(Welcome {
        version: 1,
        server,
        shard,
        epoch,
        limits,
        owner: None,
        shards: vec![],
        token_name: None,
        brokers: Vec::new(),
    });
    round_trip(ProduceOpen { topic: name("t"), partition: None, producer: None });
    let producer = Some(logmill_model::ProducerIdentity { id: 7, epoch: 2 });
    round_trip(ProduceOpen { topic: name("t"), partition: Some(3), producer });
    round_trip(ProduceOpened { partitions: 3, shards: Vec::new() });
    for (from, filter) in [
        (StartPosition::Earliest, None),
        (
            StartPosition::Time(Timestamp(1_700_000_000_123)),
            Some(RecordFilter::Deployment(name("f"))),
        ),
        (StartPosition::Ago(900_000), Some(RecordFilter::Expression { expression: "true".into() })),
    ] {
        round_trip(SubscribeOpen {
            topic: name("t"),
            partition: 1,
            from,
            filter,
            credit: 1 << 20,
            topic_id: Some(3),
            corrected: None,
        });
    }
    round_trip(SubscribeOpened {
        start: Offset(1),
        end: Offset(2),
        topic_id: None,
        snapshot: None,
    });
    round_trip(Upload::for_module(u64::MAX));
    let partition = 3;
    let offset = Offset(42);
    let edit = crate::DeadLetterEdit { name: name("triage"), partition, offset };
    round_trip(Upload { length: 5, edit: Some(edit), schedule: None });
}

#[test]
fn a_hello_does_not_show_its_token() {
    let hello = Hello { version: 1, client: "c".into(), token: "s3cret".into(), shard: ShardId(0) };
    assert!(!format!("{hello:?}").contains("s3cret"));
}

fn cbor(value: &impl Serialize) -> Vec<u8> {
    minicbor_serde::to_vec(value).unwrap()
}

#[test]
fn unknown_keys_are_ignored_and_invalid_values_rejected() {
    #[derive(Serialize)]
    struct Later {
        length: u64,
        colour: Vec<Vec<u8>>,
    }
    let later = cbor(&Later { length: 5, colour: vec![vec![1], vec![]] });
    assert_eq!(Upload::from_bytes(&later), Ok(Upload::for_module(5)));

    #[derive(Serialize)]
    struct Describe {
        op: &'static str,
        topic: &'static str,
    }
    let bad_name = cbor(&Describe { op: "topic.describe", topic: "a b" });
    let error = Request::from_bytes(&bad_name).unwrap_err().to_string();
    assert!(error.contains("invalid topic name \"a b\""), "{error}");
    let bad_op = cbor(&Describe { op: "topic.paint", topic: "t" });
    let error = Request::from_bytes(&bad_op).unwrap_err().to_string();
    assert!(error.contains("topic.paint"), "{error}");
}

/// Arrays and maps of either length are valid CBOR, and other languages use both.
#[test]
fn maps_of_indefinite_length_are_decoded() {
    let bytes = [&[0xbf, 0x66][..], b"length", &[0x18, 0x2a, 0xff]].concat();
    assert_eq!(Upload::from_bytes(&bytes), Ok(Upload::for_module(42)));
}

#[test]
fn unsupported_cbor_is_rejected() {
    let upload = Upload::for_module(5).to_bytes().unwrap();
    let trailing = [&upload[..], &[0]].concat();
    let deep = [&[0xa1, 0x62][..], b"op", &[0x81; 20_000], &[0x80]].concat();
    let deep_map = [0xbf, 0x60].repeat(10_000);
    let long_array = [&[0x9b][..], &u64::MAX.to_be_bytes()].concat();
    let long_map = [&[0xbb][..], &(u64::MAX / 2).to_be_bytes()].concat();
    let long_text = [&[0x7b][..], &u64::MAX.to_be_bytes()].concat();
    for (bytes, what) in [
        (&trailing[..], "trailing bytes"),
        (&deep, "nested too deeply"),
        (&deep_map, "nested too deeply"),
        (&long_array, "invalid item count"),
        (&long_map, "invalid item count"),
        (&long_text, "invalid length"),
        (&[], "unexpected end of input"),
        (&[0xa1], "invalid item count"),
        (&[0xff], "unexpected break, tag or chunked string"),
        (&[0xc1, 0], "unexpected break, tag or chunked string"),
        (&[0x7f, 0xff], "unexpected break, tag or chunked string"),
        (&[0x1c], "not CBOR"),
    ] {
        let expected = Error::Message { message: "request", what: what.to_owned() };
        assert_eq!(Request::from_bytes(bytes), Err(expected));
    }
}

#[test]
fn a_message_above_its_limit_is_neither_encoded_nor_decoded() {
    let hello =
        Hello { version: 1, client: String::new(), token: "t".repeat(5000), shard: ShardId(0) };
    let error = hello.to_bytes().unwrap_err();
    assert!(matches!(error, Error::MessageTooLong { message: "hello", .. }), "{error}");
    assert_eq!(Hello::from_bytes(&cbor(&hello)), Err(error));
}

proptest! {
    #[test]
    fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        drop(Request::from_bytes(&bytes));
        drop(Response::from_bytes(&bytes));
        drop(Hello::from_bytes(&bytes));
    }

    #[test]
    fn no_damage_panics(
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut bytes = Request::ModuleDeploy(ops::ModuleDeploy(deploy_request().into())).to_bytes().unwrap().to_vec();
        for (at, byte) in damage {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        drop(Request::from_bytes(&bytes));
        drop(Request::from_bytes(&bytes[..cut.index(bytes.len())]));
    }

    /// The shape check ends at the same byte as serde's decoder (which also checks UTF-8).
    #[test]
    fn the_shape_check_ends_where_the_decoder_does(bytes in prop::collection::vec(any::<u8>(), 1..60)) {
        let mut decoder = minicbor_serde::Deserializer::new(&bytes).into_decoder();
        if check_shape(&bytes).is_ok() && decoder.skip().is_ok() {
            prop_assert_eq!(decoder.position(), bytes.len());
        }
    }
}

#[test]
fn unknown_request_parameters_are_rejected() {
    #[derive(Serialize)]
    struct Misspelled<'a> {
        #[serde(flatten)]
        request: &'a Request,
        dryrun: bool,
    }
    for request in &[
        alter(PolicyChange::default()),
        Request::StateRead(ops::StateRead(Box::new(crate::StateRequest::new(name("m"))))),
        Request::ModuleDeploy(ops::ModuleDeploy(Box::new(deploy_request()))),
    ] {
        assert!(
            Request::from_bytes(&cbor(&Misspelled { request, dryrun: true })).is_err(),
            "{request:?}"
        );
    }
}

#[test]
fn state_requests_and_pages_round_trip() {
    use logmill_model::{Due, TimeDomain};

    use crate::{StateLane, StatePage, StateRequest, StateValue};

    let key = Bytes::from_static(&[0xff, 0]);
    let request = StateRequest { key: Some(key.clone()), ..StateRequest::new(name("m")) };
    round_trip(Request::from(ops::StateRead(Box::new(request))));
    let record = "t/1@2".parse().unwrap();
    round_trip(Request::from(ops::StateWait { name: name("m"), record, wait_ms: 3 }));
    let value = StateValue {
        lane: StateLane::Partition { topic: name("t"), partition: 1 },
        key,
        name: Some("n".to_owned()),
        value: Bytes::new(),
        due: Some(Due { domain: TimeDomain::Event, at: Timestamp(5), is_timer: true }),
    };
    let values = vec![StateValue { lane: StateLane::Stream { lane: 1 }, ..value.clone() }, value];
    round_trip(Response::from(StatePage { values, next: Some("x".to_owned()) }));
}

#[test]
fn only_an_apply_may_exceed_the_size_of_a_request() {
    let backup = Request::from(ops::Backup {
        to: Some("x".repeat(limits::REQUEST_BYTES_MAX)),
        keep: None,
        verify_all: false,
    });
    assert!(matches!(backup.to_bytes(), Err(Error::MessageTooLong { .. })));
    assert!(matches!(
        Request::from_bytes(&encode(&backup).unwrap()),
        Err(Error::MessageTooLong { .. })
    ));

    let change = ops::ModulePause { name: "a-deployment-with-a-rather-long-name".parse().unwrap() };
    let apply = Request::from(ops::CatalogApply {
        changes: vec![change.into(); 5000],
        mode: Mode::default(),
        shards: None,
    });
    let bytes = apply.to_bytes().unwrap();
    assert!(bytes.len() > limits::REQUEST_BYTES_MAX);
    assert_eq!(Request::from_bytes(&bytes).unwrap(), apply);
}
