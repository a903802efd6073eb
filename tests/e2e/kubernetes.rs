//! Checks `broker/deploy/kubernetes.yml` against the Kubernetes schemas and against the broker.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use logmill_server::{ListenAddress, Settings};
use logmill_tests::{Broker, get, repository, require};
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::PROGRAM;

/// The version that `broker/docs/operations/kubernetes.md` names.
const KUBERNETES_VERSION: &str = "1.30";

fn manifests() -> String {
    fs::read_to_string(repository().join("broker/deploy/kubernetes.yml")).unwrap()
}

fn resources() -> Vec<Value> {
    let manifests = manifests();
    let documents = serde_yaml::Deserializer::from_str(&manifests);
    documents.map(|document| Value::deserialize(document).unwrap()).collect()
}

/// The `spec` of a resource.
fn spec(kind: &str, name: &str) -> Value {
    let is_wanted =
        |resource: &Value| resource["kind"] == kind && resource["metadata"]["name"] == name;
    resources().into_iter().find(is_wanted).unwrap()["spec"].clone()
}

fn pod() -> Value {
    spec("StatefulSet", "logmill")["template"]["spec"].clone()
}

fn container() -> Value {
    pod()["containers"][0].clone()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn named<'a>(values: &'a Value, name: &str) -> &'a Value {
    list(values).iter().find(|value| value["name"] == name).unwrap()
}

/// The settings of the pod `logmill-0` in the namespace `streams`, according to the broker's parsers.
fn settings() -> Settings {
    let container = container();
    let mut args: Vec<String> = serde_json::from_value(container["args"].clone()).unwrap();
    let mut environment = Vec::new();
    for variable in list(&container["env"]) {
        let name = text(&variable["name"]);
        let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
            Some("metadata.name") => "logmill-0",
            Some("metadata.namespace") => "streams",
            _ => text(&variable["value"]),
        };
        for arg in &mut args {
            *arg = arg.replace(&format!("$({name})"), value);
        }
        environment.push((name.to_owned(), value.to_owned()));
    }
    let words = std::iter::once("logmill").chain(args.iter().map(String::as_str));
    let matches = logmill_cli::command().try_get_matches_from(words).unwrap();
    assert_eq!(matches.subcommand_name(), Some("serve"));
    let mut flags = BTreeMap::new();
    for arg in &args[1..] {
        let (flag, value) = arg.trim_start_matches('-').split_once('=').unwrap();
        let value = value.parse::<u64>().map_or_else(|_| Value::from(value), Value::from);
        flags.insert(flag.replace('-', "_"), value);
    }
    Settings::load(None, environment, &flags).unwrap()
}

#[test]
fn the_services_lead_to_the_listeners_of_the_broker() {
    let settings = settings();
    assert!(settings.store.is_some());
    let set = spec("StatefulSet", "logmill");
    let headless = text(&set["serviceName"]);
    assert_eq!(settings.advertise, Some(format!("logmill-0.{headless}.streams.svc")));
    let brokers = spec("Service", headless);
    assert_eq!(brokers["clusterIP"], "None");
    assert_eq!(brokers["publishNotReadyAddresses"], true);

    let labels = &set["template"]["metadata"]["labels"];
    assert_eq!(&set["selector"]["matchLabels"], labels);
    assert_eq!(&spec("PodDisruptionBudget", "logmill")["selector"]["matchLabels"], labels);
    let services = [brokers, spec("Service", "logmill")];
    let ListenAddress::At(kafka) = settings.kafka else { panic!("the Kafka listener is off") };
    for (name, address, protocol) in
        [("quic", settings.listen, "UDP"), ("http", settings.http, "TCP"), ("kafka", kafka, "TCP")]
    {
        assert!(address.ip().is_unspecified(), "{name} listens on {address}");
        let port = address.port();
        let expected = json!({"name": name, "containerPort": port, "protocol": protocol});
        assert_eq!(named(&container()["ports"], name), &expected);
        let expected =
            json!({"name": name, "port": port, "targetPort": name, "protocol": protocol});
        for service in &services {
            assert_eq!(&service["selector"], labels);
            assert_eq!(named(&service["ports"], name), &expected);
        }
    }
}

#[test]
fn each_broker_has_a_shard() {
    assert_eq!(json!(settings().shards), spec("StatefulSet", "logmill")["replicas"]);
}

#[test]
fn the_files_of_the_broker_are_mounted() {
    let settings = settings();
    let pod = pod();
    let mounts = &pod["containers"][0]["volumeMounts"];
    assert_eq!(settings.data, Path::new(text(&named(mounts, "data")["mountPath"])));

    let directory = Path::new(text(&named(mounts, "secrets")["mountPath"]));
    let volume = &named(&pod["volumes"], "secrets")["projected"];
    let items = list(&volume["sources"]).iter().flat_map(|source| list(&source["secret"]["items"]));
    let files: Vec<_> = items.map(|item| Some(directory.join(text(&item["path"])))).collect();
    for file in [&settings.tls_cert, &settings.tls_key, &settings.token_file, &settings.secrets_key]
    {
        assert!(files.contains(file), "{file:?} is not in {files:?}");
    }
    // Root owns the files, so the broker reads them as a member of their group.
    assert_eq!(volume["defaultMode"], 0o440);
    assert!(pod["securityContext"]["fsGroup"].is_u64());
    let dockerfile = fs::read_to_string(repository().join("broker/deploy/Dockerfile")).unwrap();
    let user = format!("\nUSER {}\n", pod["securityContext"]["runAsUser"]);
    assert!(dockerfile.contains(&user), "missing line:{user}");
}

#[tokio::test]
async fn a_broker_responds_to_the_probes() {
    let container = container();
    let broker = Broker::start(PROGRAM).await;
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
        let request = &container[probe]["httpGet"];
        assert_eq!(request["port"], "http", "{probe}");
        assert_eq!(get(&broker, text(&request["path"])).await.0, 200, "{probe}");
    }
}

/// Returns the number of valid resources, and the validator's report. Its exit code is not enough,
/// because it only warns about an unknown `kind` or `apiVersion`.
fn validate(manifests: &str) -> (usize, String) {
    let file = tempfile::Builder::new().suffix(".yml").tempfile().unwrap();
    fs::write(file.path(), manifests).unwrap();
    let mut command = Command::new(require("kubernetes-validate"));
    command.args(["--strict", "--kubernetes-version", KUBERNETES_VERSION]).arg(file.path());
    let output = command.output().unwrap();
    let report = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (report.matches(" passed for resource ").count(), report)
}

#[test]
#[ignore = "needs kubernetes-validate"]
fn the_manifests_match_the_kubernetes_schemas() {
    let count = resources().len();
    let (valid, report) = validate(&manifests());
    assert_eq!(valid, count, "{report}");

    let (valid, report) = validate(&manifests().replace("readinessProbe", "readynessProbe"));
    assert_eq!(valid, count - 1, "{report}");
    assert!(report.contains("readynessProbe"), "{report}");
}
