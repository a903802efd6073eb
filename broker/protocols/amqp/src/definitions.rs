//! Converts RabbitMQ's [definitions](https://www.rabbitmq.com/docs/definitions) file to the topics
//! and deployments that a client would create by declaring its exchanges, queues and bindings. This
//! module performs no IO.
//!
//! A *policy* here is RabbitMQ's: it gives arguments to the queues or exchanges whose names match a
//! pattern.

use std::collections::{BTreeMap, BTreeSet};

use amq_protocol::protocol::queue;
use amq_protocol::types::{AMQPValue, FieldTable};
use logmill_model::{
    DeploymentName, DeploymentPatch, DeploymentSpec, Exchange, ExchangeKind, ExchangeRef,
    ForeignName, ModuleLimits, OutputGrant, TopicName, TopicPolicy, World,
};
use regex_lite::Regex;
use serde::Deserialize;
use serde_json::Value;

use crate::arguments;
use crate::error::{Code, Result};
use crate::frame::check_name;
use crate::properties::text;
use crate::short_string::short;
use crate::topology::{Route, Target, namespace};

/// The arguments of an exchange, queue or binding, or the definition of a policy, by name.
type Arguments = BTreeMap<String, Value>;

/// The keys of policies that have the effect of the queue argument `x-KEY`.
const QUEUE_KEYS: [&str; 9] = [
    "consumer-timeout",
    "dead-letter-exchange",
    "dead-letter-routing-key",
    "dead-letter-strategy",
    "delivery-limit",
    "expires",
    "max-length",
    "message-ttl",
    "overflow",
];
/// The key of policies for exchanges, which is also the name of the argument.
const EXCHANGE_KEY: &str = "alternate-exchange";

/// The Logmill resources that correspond to a RabbitMQ definitions file.
#[derive(Debug, Default)]
pub struct Topology {
    /// The topics of the exchanges and queues. Each has one partition.
    pub topics: Vec<ConvertedTopic>,
    /// The queues, followed by the bindings.
    pub deployments: Vec<(DeploymentName, DeploymentSpec)>,
    /// A description of each part of the file that was not converted, with the reason.
    pub omitted: Vec<String>,
}

/// The topic of an exchange or queue.
#[derive(Debug)]
pub struct ConvertedTopic {
    /// The topic's name.
    pub name: TopicName,
    /// The topic's retention and other storage settings.
    pub policy: TopicPolicy,
    /// The settings of the exchange; `None` for the topic of a queue.
    pub exchange: Option<Exchange>,
    /// The topic's labels, which store the arguments of an exchange that have no effect.
    pub labels: BTreeMap<String, String>,
}

/// A definitions file. It must have `exchanges` or `queues`.
#[derive(Deserialize)]
struct Definitions {
    exchanges: Option<Vec<Resource>>,
    queues: Option<Vec<Resource>>,
    #[serde(default)]
    bindings: Vec<BindingDefinition>,
    #[serde(default)]
    policies: Vec<Policy>,
    /// All other sections, such as `users`, which are only reported as omitted.
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// An exchange or a queue in a definitions file.
#[derive(Deserialize)]
struct Resource {
    name: String,
    #[serde(default = "default_host")]
    vhost: String,
    #[serde(rename = "type")]
    kind: Option<String>,
    #[serde(default)]
    durable: bool,
    #[serde(default)]
    auto_delete: bool,
    #[serde(default)]
    internal: bool,
    #[serde(default)]
    arguments: Arguments,
}

/// A binding in a definitions file.
#[derive(Deserialize)]
struct BindingDefinition {
    #[serde(default = "default_host")]
    vhost: String,
    source: String,
    destination: String,
    /// `queue` or `exchange`.
    destination_type: String,
    #[serde(default)]
    routing_key: String,
    #[serde(default)]
    arguments: Arguments,
}

/// A policy in a definitions file. Only the matching policy with the highest priority applies to a
/// resource.
#[derive(Deserialize)]
struct Policy {
    name: String,
    #[serde(default = "default_host")]
    vhost: String,
    pattern: String,
    #[serde(rename = "apply-to")]
    apply_to: Option<String>,
    #[serde(default)]
    priority: i64,
    definition: Arguments,
    /// The compiled `pattern`; `None` if it uses syntax that only RabbitMQ's PCRE supports.
    #[serde(skip)]
    regex: Option<Regex>,
}

/// Returns the virtual host of a resource that names none, as in the export of a single virtual
/// host.
fn default_host() -> String {
    "/".to_owned()
}

/// Converts the JSON that `rabbitmqctl export_definitions` writes. Policies become settings of the
/// resources that they match now.
///
/// # Errors
/// If `json` is not a definitions file. A resource that cannot be converted is no error, but is
/// listed in [`Topology::omitted`].
pub fn convert_definitions(json: &str) -> Result<Topology, serde_json::Error> {
    let Definitions { exchanges, queues, bindings, mut policies, others } =
        serde_json::from_str(json)?;
    if exchanges.is_none() && queues.is_none() {
        return Err(serde::de::Error::missing_field("queues"));
    }

    policies.sort_by_key(|policy| std::cmp::Reverse(policy.priority));
    let mut converter = Converter::default();
    for policy in policies {
        converter.add_policy(policy);
    }
    for exchange in exchanges.unwrap_or_default() {
        let added = converter.add_exchange(&exchange);
        converter.report(added, &exchange.vhost, &format!("exchange '{}'", exchange.name));
    }
    for queue in queues.unwrap_or_default() {
        let added = converter.add_queue(&queue);
        converter.report(added, &queue.vhost, &format!("queue '{}'", queue.name));
    }
    for binding in bindings {
        let added = converter.add_binding(&binding);
        let what = format!("the binding from '{}' to '{}'", binding.source, binding.destination);
        converter.report(added, &binding.vhost, &what);
    }

    let mut topology = converter.topology;
    // Virtual hosts need not be created.
    for (section, entries) in others.iter().filter(|(section, _)| *section != "vhosts") {
        let Some(count @ 1..) = entries.as_array().map(Vec::len) else { continue };
        let is_access = section == "users" || section.ends_with("permissions");
        let advice = if is_access { "; create tokens with `logmill token create`" } else { "" };
        topology.omitted.push(format!("{section} ({count}){advice}"));
    }
    Ok(topology)
}

/// The state of a conversion: its result so far, and the resources that later ones may refer to.
#[derive(Default)]
struct Converter {
    topology: Topology,
    /// The policies, by descending priority.
    policies: Vec<Policy>,
    /// The type of each converted exchange, by its topic.
    exchanges: BTreeMap<TopicName, ExchangeKind>,
    /// The topics of the converted queues.
    queues: BTreeSet<TopicName>,
    /// The names of the converted bindings, in order to skip duplicates.
    bindings: BTreeSet<DeploymentName>,
}

impl Converter {
    /// Records that `what` in `vhost` is not converted, for the reason `why`.
    fn omit(&mut self, vhost: &str, what: &str, why: &str) {
        self.topology.omitted.push(format!("{what} in vhost '{vhost}': {why}"));
    }

    /// Records `what` in `vhost` as omitted if `added` is an error.
    fn report(&mut self, added: Result<()>, vhost: &str, what: &str) {
        if let Err(error) = added {
            self.omit(vhost, what, &error.text);
        }
    }

    /// Adds a policy, and reports each of its keys that is not supported. Must be called in the
    /// order of descending priority.
    fn add_policy(&mut self, mut policy: Policy) {
        let what = format!("policy '{}'", policy.name);
        policy.regex = Regex::new(&policy.pattern).ok();
        let is_known = |key: &String| QUEUE_KEYS.contains(&key.as_str()) || key == EXCHANGE_KEY;
        if policy.regex.is_none() {
            let why = "its pattern cannot be evaluated, so neither it nor policies of a lower priority apply";
            self.omit(&policy.vhost, &what, why);
        }
        for key in policy.definition.keys().filter(|key| !is_known(key)) {
            self.omit(&policy.vhost, &format!("{key} of {what}"), "Logmill has no such setting");
        }
        self.policies.push(policy);
    }

    /// Returns the arguments that a policy gives to `resource`, to which the `apply-to` values in
    /// `kinds` apply. Empty if no policy matches, or if one whose pattern cannot be evaluated
    /// might.
    fn policy(&self, resource: &Resource, kinds: &[&str]) -> Arguments {
        let found = self.policies.iter().find(|policy| {
            let kind = policy.apply_to.as_deref().unwrap_or("all");
            policy.vhost == resource.vhost
                && (kind == "all" || kinds.contains(&kind))
                && policy.regex.as_ref().is_none_or(|regex| regex.is_match(&resource.name))
        });
        let found = found.filter(|policy| policy.regex.is_some());
        found.map(|policy| policy.definition.clone()).unwrap_or_default()
    }

    /// Converts an exchange to a topic. Skips the default and the predeclared exchanges, which
    /// always exist.
    fn add_exchange(&mut self, exchange: &Resource) -> Result<()> {
        let Resource { ref name, durable, auto_delete, internal, .. } = *exchange;
        if name.is_empty() || ForeignName::predeclared_type(name).is_some() {
            return Ok(());
        }

        check_name("the name of an exchange", name)?;
        let namespace = namespace(&exchange.vhost);
        let kind = arguments::exchange_kind(exchange.kind.as_deref().unwrap_or_default())?;
        let mut all = self.policy(exchange, &["exchanges"]);
        all.retain(|key, _| key == EXCHANGE_KEY);
        all.extend(exchange.arguments.clone());
        let table = to_table(&all);
        let alternate =
            arguments::alternate_exchange(&table)?.map(|name| ExchangeRef::new(namespace, name));

        let name = ForeignName::Exchange(name).topic(namespace);
        self.exchanges.insert(name.clone(), kind);
        self.topology.topics.push(ConvertedTopic {
            name,
            policy: TopicPolicy::for_exchange(),
            exchange: Some(Exchange { kind, durable, auto_delete, internal, alternate }),
            labels: arguments::exchange_labels(&table).0,
        });
        Ok(())
    }

    /// Converts a queue to a topic and a queue deployment. Its own arguments take precedence over
    /// those of its policy. Fails for a temporary queue.
    fn add_queue(&mut self, queue: &Resource) -> Result<()> {
        let Resource { name, vhost, durable, .. } = queue;
        if queue.auto_delete || name.starts_with("amq.") {
            return Err(Code::PreconditionFailed.error("it is temporary; its clients declare it"));
        }

        let mut all = queue.arguments.clone();
        let kind = queue.kind.as_deref().unwrap_or("classic");
        let kind = all.entry("x-queue-type".to_owned()).or_insert_with(|| kind.into());
        let kind = format!("{}_queues", kind.as_str().unwrap_or_default());
        let mut has_policy = false;
        for (key, value) in self.policy(queue, &["queues", &kind]) {
            let argument = format!("x-{key}");
            match all.get(&argument) {
                _ if !QUEUE_KEYS.contains(&key.as_str()) => {}
                None => {
                    all.insert(argument, value);
                    has_policy = true;
                }
                Some(own) if *own == value => {}
                Some(_) => {
                    let what = format!("{key} of the policy for queue '{name}'");
                    self.omit(vhost, &what, &format!("the queue has its own {argument}"));
                }
            }
        }

        let declare =
            queue::Declare { durable: *durable, arguments: to_table(&all), ..Default::default() };
        let declaration = arguments::queue_declaration(namespace(vhost), name, &declare)?;
        let mut settings = arguments::declared_settings(&declaration);
        if has_policy {
            // Its clients do not know the settings of its policy.
            arguments::forget_declaration(&mut settings);
        }

        let topic = ForeignName::Queue(name).topic(namespace(vhost));
        settings.on.push(topic.clone());
        self.queues.insert(topic.clone());
        self.topology.topics.push(ConvertedTopic {
            name: topic,
            policy: declaration.policy,
            exchange: None,
            labels: BTreeMap::new(),
        });
        self.topology.deployments.push((declaration.name, settings));
        Ok(())
    }

    /// Converts a binding to a deployment. Fails if its source or destination was not converted.
    /// Skips one that has no effect or is a duplicate.
    fn add_binding(&mut self, binding: &BindingDefinition) -> Result<()> {
        let BindingDefinition { source, destination, routing_key, .. } = binding;
        let namespace = namespace(&binding.vhost);
        let omitted = |name: &str| Code::NotFound.error(format!("'{name}' is not converted"));
        let exchange = |name: &str| {
            let topic = ForeignName::Exchange(name).topic(namespace);
            let kind = ForeignName::predeclared_type(name);
            let kind = kind.or_else(|| self.exchanges.get(&topic).copied());
            kind.map(|kind| (topic, kind)).ok_or_else(|| omitted(name))
        };

        // Each queue is bound to the default exchange.
        if source.is_empty() {
            return Ok(());
        }
        let (from, kind) = exchange(source)?;
        let (target, to) = if binding.destination_type == "exchange" {
            let (topic, _kind) = exchange(destination)?;
            (Target::Exchange(destination), topic)
        } else {
            let topic = self.queues.get(&ForeignName::Queue(destination).topic(namespace));
            (Target::Queue(destination), topic.ok_or_else(|| omitted(destination))?.clone())
        };
        let arguments = &to_table(&binding.arguments);
        let route = Route { source, target, key: routing_key, arguments };
        let binding = route.binding(namespace, from, kind, to)?;
        if binding.source == binding.destination || !self.bindings.insert(binding.name.clone()) {
            return Ok(());
        }

        let patch = DeploymentPatch {
            on: Some(vec![binding.source]),
            out: Some(vec![OutputGrant { alias: None, topic: binding.destination }]),
            conditions: Some(binding.conditions),
            queue: binding.queue,
            ..DeploymentPatch::default().annotated(binding.annotations)
        };
        let mut settings = DeploymentSpec::new(&binding.name, World::Binding);
        let applied = patch.apply(&binding.name, &mut settings, &mut ModuleLimits::default());
        applied.expect("it has only settings of a binding");
        self.topology.deployments.push((binding.name, settings));
        Ok(())
    }
}

/// Converts JSON arguments to an AMQP field table.
fn to_table<'a>(entries: impl IntoIterator<Item = (&'a String, &'a Value)>) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in entries {
        table.insert(short(name), to_value(value));
    }
    table
}

/// Converts a JSON value to the AMQP value that a client would send for it.
fn to_value(value: &Value) -> AMQPValue {
    match value {
        Value::Null => AMQPValue::Void,
        Value::Bool(flag) => AMQPValue::Boolean(*flag),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => AMQPValue::LongLongInt(integer),
            None => AMQPValue::Double(number.as_f64().unwrap_or(f64::NAN)),
        },
        Value::String(string) => text(string),
        Value::Array(items) => {
            AMQPValue::FieldArray(Vec::from_iter(items.iter().map(to_value)).into())
        }
        Value::Object(entries) => AMQPValue::FieldTable(to_table(entries)),
    }
}
