//! The reference of limits, with the values of the constants in the broker's sources.

use logmill_model::{BudgetKind, format_duration};
use logmill_model::{HttpCall, HttpLimits};
use logmill_tests::repository;

use super::markdown::Page;

const INTRODUCTION: &str = "
# Limits

This page lists the limits that an application can reach, so that you can check a design against them. For comparison, the tables
also have the default limits of Kafka 4, RabbitMQ 4, and Amazon SQS and SNS. A dash means that the system has no such limit, or no
such feature. The [glossary](glossary.md) defines the terms in the tables.

## Memory budgets

Some of the broker's bookkeeping grows with traffic, such as the [idempotency keys](glossary.md#idempotency-key) that it remembers.
Instead of limiting the number of such items, it gives each kind a [budget](glossary.md#budget) in bytes. All budgets follow the same
rules:

- **No topic, deployment or token can exhaust a budget.** The share of each such holder is four fifths of the memory that all other
  holders leave free.
- **No [tenant](glossary.md#tenant) can exhaust a budget.** Its token and all the holders that it can make grow may together use eight
  ninths of the memory that the others leave free. To keep teams or customers from affecting one another, give each a
  [token](../operations/access-control.md) for its own topics.
- **A budget limits only new work.** When a holder has used its share, its clients wait or get a retryable error. Nothing that was
  acknowledged is lost, and a restart with a smaller budget discards nothing. But while more than the whole budget is in use, no
  holder can grow.
- **The broker warns first.** Once a holder uses three quarters of its share, `logmill status` names the holder and the setting to
  raise, and the [metric](metrics.md) `logmill_budget_usage_ratio` is at least 0.75.

For example, on a machine with 16 GiB of memory, the budget `key_memory` is 4 GiB. A topic that is its only holder may use 3.2 GiB.
That is enough for 122 million keys, or a [dedupe window](glossary.md#dedupe-window) of more than a day at 1,000 records per second.
To stay below the warning, set `key_memory` to 47 bytes for each key in the largest window. For a window of three days at that
rate, start the broker with `--key-memory 12GiB`.
";

/// The name of a limit, its value, and those of Kafka, RabbitMQ, and SQS or SNS.
type Row = (&'static str, String, [&'static str; 3]);

#[test]
fn the_limits_reference_is_up_to_date() {
    let mut page = Page::new("the broker's constants", INTRODUCTION);
    page.table(["Setting", "Default", "Holds", "Other systems"], BudgetKind::ALL.map(budget));
    for (title, rows) in [
        ("Records", records()),
        ("Topics and consumers", topics()),
        ("Modules", modules()),
        ("Clients and tenants", clients()),
    ] {
        page.add(format!("## {title}"));
        let cells = rows.into_iter().map(|(name, value, [kafka, rabbitmq, aws])| {
            [name, &value, kafka, rabbitmq, aws].map(str::to_owned)
        });
        page.table(["Limit", "Logmill", "Kafka", "RabbitMQ", "SQS and SNS"], cells);
    }
    page.add("The pages of [Kafka](../protocols/kafka.md), [AMQP](../protocols/amqp.md), [SQS](../protocols/sqs.md), [SNS](../protocols/sns.md), [Pub/Sub](../protocols/pubsub.md) and [Redis](../protocols/redis.md) have the limits of those protocols.");
    page.check("limits.md");
}

fn budget(kind: BudgetKind) -> [String; 4] {
    let [default, holds, peers] = match kind {
        BudgetKind::Keys => [
            "1/4 of the memory",
            "The idempotency keys of topics, and claims: 28 bytes each",
            "SQS keeps deduplication IDs for 5 minutes",
        ],
        BudgetKind::Delivery => [
            "1/16 of the memory",
            "Leased, parked and delayed records, and the ranges of aborted transactions",
            "SQS allows about 120,000 messages in flight per queue. RabbitMQ blocks all publishers at 60% of the memory",
        ],
        BudgetKind::Clients => [
            "256 MiB, clamped to between 1/64 and 1/32 of the memory",
            "The members of consumer groups: 8 KiB each, and large metadata",
            "Kafka has no limit but its heap",
        ],
    };
    [&format!("[`{kind}`](configuration.md#{kind})"), default, holds, peers].map(str::to_owned)
}

fn records() -> Vec<Row> {
    let model = Source::of("core/model");
    vec![
        (
            "Value of a record, by default",
            model.bytes("VALUE_BYTES_DEFAULT"),
            ["1 MiB per batch", "16 MiB", "1 MiB; 256 KiB in SNS"],
        ),
        (
            "Value of a record, as a topic setting",
            model.bytes("VALUE_BYTES_MAX"),
            ["2 GiB", "512 MiB", "1 MiB"],
        ),
        (
            "Key and headers of a record",
            model.bytes("METADATA_BYTES_MAX"),
            ["Part of the batch", "128 KiB", "10 attributes"],
        ),
        ("Idempotency key", model.bytes("CLAIM_KEY_BYTES_MAX"), ["–", "–", "128 characters"]),
        ("Delay of a record", model.duration("DELAY_MS_MAX"), ["–", "–", "15 minutes"]),
        (
            "Copies that bindings make of one batch",
            Source::of("execution/runtime").count("COPIES_MAX"),
            ["–", "–", "12.5 million subscriptions"],
        ),
        ("Hops of a record through modules and topics", model.count("HOPS_MAX"), ["–", "–", "–"]),
    ]
}

fn topics() -> Vec<Row> {
    let (model, catalog) = (Source::of("core/model"), Source::of("core/catalog"));
    vec![
        (
            "Name of a topic",
            model.bytes("TOPIC_NAME_BYTES_MAX"),
            ["249 bytes", "255 bytes", "80 characters; 256 in SNS"],
        ),
        ("Partitions of a topic", model.count("PARTITIONS_MAX"), ["–", "–", "–"]),
        (
            "Partitions that one deployment reads",
            catalog.count("INPUT_PARTITIONS_MAX"),
            ["–", "–", "–"],
        ),
        (
            "Members of a consumer group",
            Source::of("execution/engine").count("GROUP_MEMBERS_MAX"),
            ["–", "–", "–"],
        ),
        (
            "Duration of a transaction",
            model.duration("TRANSACTION_TIMEOUT_MS_MAX"),
            ["15 minutes", "–", "–"],
        ),
        ("Shards of a cluster", model.count("SHARDS_MAX"), ["–", "–", "–"]),
        (
            "Changes of topics and deployments in the life of a cluster",
            "2³²".to_owned(),
            ["–", "–", "–"],
        ),
    ]
}

fn modules() -> Vec<Row> {
    let (model, runtime) = (Source::of("core/model"), Source::of("execution/runtime"));
    let rows = [
        ("Size of a module", model.bytes("MODULE_BYTES_MAX")),
        ("Different modules that are loaded", runtime.count("LOADED_MODULES_MAX")),
        (
            "Versions that are kept of a deployment",
            Source::of("core/catalog").count("VERSIONS_MAX"),
        ),
        ("Key in the state", model.bytes("STATE_KEY_BYTES_MAX")),
        ("Value in the state", model.bytes("STATE_VALUE_BYTES_MAX")),
        ("State that one call changes", runtime.bytes("STATE_CALL_BYTES_MAX")),
        ("Concurrent HTTP requests to one host", HttpLimits::CONCURRENCY_MAX.to_string()),
        ("HTTP calls for one record", HttpCall::PER_RUN_MAX.to_string()),
        ("Records of a lane that wait for HTTP calls", runtime.count("CALLING_RECORDS_MAX")),
    ];
    rows.map(|(name, value)| (name, value, ["–"; 3])).into()
}

fn clients() -> Vec<Row> {
    let (catalog, amqp) = (Source::of("core/catalog"), Source::of("protocols/amqp"));
    vec![
        (
            "Connections, by default at most",
            Source::of("service").count("CONNECTIONS_DEFAULT"),
            ["–", "–", "–"],
        ),
        ("Channels of an AMQP connection", amqp.count("CHANNELS_MAX"), ["–", "2,047", "–"]),
        ("Consumers of an AMQP connection", amqp.count("CONSUMERS_MAX"), ["–", "–", "–"]),
        (
            "Concurrent calls of a Pub/Sub connection",
            Source::of("protocols/pubsub").count("STREAMS_MAX"),
            ["–", "–", "–"],
        ),
        (
            "Time for which an idle producer stays registered",
            Source::of("core/model").duration("PRODUCER_IDLE_MS"),
            ["1 day", "–", "–"],
        ),
        (
            "Deployments and queues of a token, by default",
            catalog.count("TOKEN_DEPLOYMENTS_DEFAULT"),
            ["–", "–", "100,000 topics in SNS"],
        ),
        ("Cron entries of a token", catalog.count("TOKEN_CRONS_MAX"), ["–", "–", "–"]),
    ]
}

/// The text of a crate's `limits.rs`. Most of its constants are private.
struct Source(String);

impl Source {
    fn of(directory: &str) -> Self {
        let path = repository().join(format!("broker/{directory}/src/limits.rs"));
        Self(std::fs::read_to_string(path).unwrap())
    }

    /// Evaluates a constant that is a product or shift of literals. Outside tests, if it differs in them.
    fn value(&self, name: &str) -> u64 {
        let (_, rest) = self
            .0
            .split_once(&format!("const {name}:"))
            .unwrap_or_else(|| panic!("{name} is gone"));
        let expression = rest.split(['=', ';']).nth(1).unwrap();
        let expression = expression.rsplit('{').next().unwrap().replace(['_', ' ', '}'], "");
        let product = |text: &str| -> u64 {
            let factor = |text: &str| {
                text.parse::<u64>().unwrap_or_else(|_| panic!("{name} is {expression}"))
            };
            text.split('*').map(factor).product()
        };
        let (base, shift) = expression.split_once("<<").unwrap_or((&expression, "0"));
        product(base) << product(shift)
    }

    fn count(&self, name: &str) -> String {
        let digits = self.value(name).to_string().into_bytes();
        let groups = digits.rchunks(3).rev().map(|group| std::str::from_utf8(group).unwrap());
        Vec::from_iter(groups).join(",")
    }

    fn bytes(&self, name: &str) -> String {
        let bytes = self.value(name);
        let units = [(1 << 20, "MiB"), (1 << 10, "KiB"), (1, "bytes")];
        let (size, unit) = units.into_iter().find(|(size, _)| bytes.is_multiple_of(*size)).unwrap();
        format!("{} {unit}", bytes / size)
    }

    fn duration(&self, name: &str) -> String {
        format_duration(self.value(name))
    }
}
