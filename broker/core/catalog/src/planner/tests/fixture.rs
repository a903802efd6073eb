//! A catalog with in-memory facts, and assertions on tables of requests.

use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;

use logmill_model::internal::TokenRecord;
use logmill_model::{
    CronName, DeploymentName, DeploymentSpec, GroupName, ModuleDescription, ModuleDigest, Offset,
    PartitionId, ReaderNaming, ReaderScope, Rights, SealedSecret, Secret, Timestamp, TokenName,
    TopicName, World,
};
use logmill_wire::{CronEntry, ErrorCode, Fault, ImpactKind, Mode};

use super::requests::{MIB, PLAIN_MODULE, Request, STREAM_MODULE};
use crate::planner::{Plan, plan};
use crate::{
    Catalog, DeploymentMeasure, Environment, Error, Facts, Measure, Principal, Token, TopicMeasure,
};

/// The inputs of the planner. Requests come from the operator, and measures are 0, until changed.
pub(super) struct Fixture {
    pub catalog: Catalog,
    pub environment: Environment,
    /// The consumer groups that read every topic.
    pub groups: Vec<GroupName>,
    principal: Principal,
    modules: [ModuleDescription; 2],
    measures: BTreeMap<Measure, u64>,
    crons: BTreeMap<CronName, CronEntry>,
    tokens: BTreeMap<TokenName, Arc<TokenRecord>>,
}

impl Fixture {
    /// A standalone broker that has applied these requests.
    pub(super) fn new(setup: &[Request]) -> Self {
        Self::cluster(1, setup)
    }

    /// A cluster that has applied these requests.
    pub(super) fn cluster(shard_count: u16, setup: &[Request]) -> Self {
        let module = |digest, worlds| ModuleDescription {
            digest,
            bytes: 0,
            worlds,
            is_stream: digest == STREAM_MODULE,
            imports: Vec::new(),
            compile_ms: 0,
        };
        let mut fixture = Self {
            catalog: Catalog::default(),
            environment: Environment {
                now: Timestamp(1_800_000_000_000),
                next_id: 1,
                shard_count,
                memory_bytes: 4096 * MIB,
                create_topics: true,
                queue_policy_parser: None,
                reader_namings: &[
                    ReaderNaming {
                        kinds: &["pull", "push"],
                        topic_kind: "feed",
                        scope: ReaderScope::Project,
                    },
                    ReaderNaming {
                        kinds: &["group"],
                        topic_kind: "stream",
                        scope: ReaderScope::Topic,
                    },
                ],
                partitions_on_demand: None,
            },
            groups: Vec::new(),
            principal: Principal::Operator,
            modules: [
                module(PLAIN_MODULE, vec![World::Consumer, World::Router, World::Filter]),
                module(STREAM_MODULE, vec![World::Consumer]),
            ],
            measures: BTreeMap::new(),
            crons: BTreeMap::new(),
            tokens: BTreeMap::new(),
        };
        fixture.apply(setup);
        fixture
    }

    /// Sends all further requests with a token that has these rights.
    pub(super) fn authenticate(&mut self, rights: Rights) {
        self.principal = Principal::Token(Token::transient("tenant".parse().unwrap(), rights));
    }

    pub(super) fn set_topic_measure(&mut self, name: &str, measure: TopicMeasure, value: u64) {
        self.measures.insert(Measure::Topic(name.parse().unwrap(), measure), value);
    }

    pub(super) fn set_deployment_measure(
        &mut self,
        name: &str,
        measure: DeploymentMeasure,
        value: u64,
    ) {
        self.measures.insert(Measure::Deployment(name.parse().unwrap(), measure), value);
    }

    /// Plans the requests as one change. An error has the position of the rejected request.
    pub(super) fn plan(&self, requests: &[Request]) -> Result<Plan, (usize, Error)> {
        let commands: Vec<_> = requests.iter().map(Request::to_command).collect();
        let commands: Vec<_> = commands.iter().collect();
        plan(&self.catalog, self.environment, self, &self.principal, &commands, &Mode::default())
    }

    /// Commits the requests one by one, and accepts their impacts.
    #[track_caller]
    pub(super) fn apply(&mut self, requests: &[Request]) {
        for request in requests {
            let plan = self.expect_plan(request);
            self.catalog = plan.catalog;
            for step in plan.steps {
                self.environment.next_id += step.changed.len() as u64;
                if let Some((name, entry)) = step.cron {
                    match entry {
                        Some(entry) => self.crons.insert(name, entry),
                        None => self.crons.remove(&name),
                    };
                }
                if let Some((name, token)) = step.token {
                    match token {
                        Some(token) => self.tokens.insert(name, Arc::new(token)),
                        None => self.tokens.remove(&name),
                    };
                }
            }
        }
    }

    /// Asserts that each request is rejected with this code, and a message that contains its text.
    #[track_caller]
    pub(super) fn assert_rejected(&self, code: ErrorCode, cases: &[(Request, &str)]) {
        for (request, text) in cases {
            self.assert_last_rejected(slice::from_ref(request), code, text);
        }
    }

    /// Asserts that a change with all these requests is rejected because of the last one.
    #[track_caller]
    pub(super) fn assert_last_rejected(&self, requests: &[Request], code: ErrorCode, text: &str) {
        let Err((index, error)) = self.plan(requests) else {
            panic!("{requests:?} was accepted, expected {text:?}");
        };
        let fault = Fault::from(error);
        assert!(fault.text.contains(text), "{requests:?}: expected {text:?}, got {fault:?}");
        assert_eq!(fault.code, code, "{requests:?}");
        assert_eq!(index, requests.len() - 1, "{requests:?}");
    }

    /// Asserts that each request is valid and needs no confirmation.
    #[track_caller]
    pub(super) fn assert_accepted(&self, requests: &[Request]) {
        for request in requests {
            self.assert_impacts(request, &[]);
        }
    }

    /// Asserts that each request has a single impact, of this kind and containing its text.
    #[track_caller]
    pub(super) fn assert_impact(&self, kind: ImpactKind, cases: &[(Request, &str)]) {
        for (request, text) in cases {
            self.assert_impacts(request, &[(kind, *text)]);
        }
    }

    /// Asserts that a request has exactly these impacts, and needs confirmation if there are any.
    #[track_caller]
    pub(super) fn assert_impacts(&self, request: &Request, expected: &[(ImpactKind, &str)]) {
        let impacts = self.expect_plan(request).impacts();
        let context = format!("{request:?}: expected {expected:?}, got {impacts:?}");
        assert_eq!(impacts.len(), expected.len(), "{context}");
        for (impact, (kind, text)) in impacts.iter().zip(expected) {
            assert!(impact.key.kind == *kind && impact.text.contains(text), "{context}");
        }

        let unconfirmed = Error::unless_accepted(&Mode::default(), impacts);
        assert_eq!(unconfirmed.is_ok(), expected.is_empty(), "{context}");
    }

    #[track_caller]
    fn expect_plan(&self, request: &Request) -> Plan {
        match self.plan(slice::from_ref(request)) {
            Ok(plan) => plan,
            Err((_, error)) => panic!("{request:?} was rejected: {error}"),
        }
    }
}

impl Facts for Fixture {
    fn measure(&self, measure: Measure) -> u64 {
        self.measures.get(&measure).copied().unwrap_or(0)
    }

    fn module(&self, digest: ModuleDigest) -> Option<&ModuleDescription> {
        self.modules.iter().find(|module| module.digest == digest)
    }

    fn is_replayed_to(&self, _: &TopicName) -> bool {
        false
    }

    fn groups(&self, _: &TopicName) -> Vec<Option<GroupName>> {
        self.groups.iter().cloned().map(Some).collect()
    }

    fn is_empty(&self, topic: &TopicName) -> bool {
        self.measure(Measure::Topic(topic.clone(), TopicMeasure::Records)) == 0
    }

    fn offsets(&self, _: PartitionId) -> (Offset, Offset) {
        (Offset::ZERO, Offset::ZERO)
    }

    fn is_connected(&self, _: u64) -> bool {
        false
    }

    fn failure(&self, _: &DeploymentName) -> Option<String> {
        None
    }

    fn check_requests(&self, _: &DeploymentName, _: &DeploymentSpec) -> Result<(), String> {
        Ok(())
    }

    fn check_url(&self, _: &str, _: bool) -> Result<(), String> {
        Ok(())
    }

    /// Does not encrypt, but binds the secret to its purpose as the broker does.
    fn seal(&self, purpose: &str, secret: &Secret) -> Result<SealedSecret, Error> {
        Ok(SealedSecret { key_id: purpose.to_owned(), sealed: secret.expose().to_vec().into() })
    }

    fn unseal(&self, purpose: &str, secret: &SealedSecret) -> Option<Secret> {
        (secret.key_id == purpose).then(|| Secret::new(secret.sealed.clone()))
    }

    fn random(&self) -> Result<[u8; 32], Error> {
        Ok([7; 32])
    }

    fn crons(&self) -> BTreeMap<CronName, CronEntry> {
        self.crons.clone()
    }

    fn tokens(&self) -> BTreeMap<TokenName, Arc<TokenRecord>> {
        self.tokens.clone()
    }
}
