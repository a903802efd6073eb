//! The `OpenAPI` document: its committed copies, and its agreement with the broker.

mod markdown;

use std::collections::BTreeSet;

use logmill_tests::{
    Broker, CommandResult, HttpResponse, files, generated, get, http, repository, require,
};
use serde_json::Value;
use tokio::process::Command;

use crate::PROGRAM;

/// An operation of the document.
struct Operation<'a> {
    /// In upper case.
    method: String,
    path: &'a str,
    details: &'a Value,
}

impl Operation<'_> {
    /// The parameters in `path`, `query` or `header`.
    fn parameters(&self, place: &str) -> Vec<&Value> {
        let all = items(&self.details["parameters"]).iter();
        all.filter(|parameter| parameter["in"] == place).collect()
    }

    /// The path with the examples of its parameters.
    fn example_path(&self) -> String {
        self.parameters("path").iter().fold(self.path.to_owned(), |path, parameter| {
            path.replace(&format!("{{{}}}", text(&parameter["name"])), text(&parameter["example"]))
        })
    }
}

fn operations(document: &Value) -> Vec<Operation<'_>> {
    let mut operations = Vec::new();
    for (path, item) in members(&document["paths"]) {
        for (method, details) in members(item) {
            operations.push(Operation { method: method.to_uppercase(), path, details });
        }
    }
    operations
}

/// The members of an object; none if it is absent.
fn members(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    value.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value))
}

/// The items of an array; none if it is absent.
fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// A string; empty if it is absent.
fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Starts a broker with the topic and the queue that the examples name.
async fn start() -> Broker {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 1).await;
    broker.run("queue create mails --on orders --order none").await.ok();
    broker
}

async fn document(broker: &Broker) -> Value {
    serde_json::from_str(&get(broker, "/openapi.json").await.1).unwrap()
}

async fn send(broker: &Broker, request: &str) -> HttpResponse {
    let bearer = format!("Bearer {}", broker.token());
    http(broker, request, &[("authorization", bearer.as_str())], b"").await
}

#[tokio::test]
async fn the_reference_is_up_to_date() {
    let broker = Broker::start(PROGRAM).await;
    // Neither a token nor a local host is needed.
    let served = http(&broker, "GET /openapi.json", &[("host", "broker.example")], b"").await;
    assert_eq!(served.status, 200, "{served:?}");
    assert!(served.head.contains("content-type: application/json"), "{}", served.head);
    let document: Value = serde_json::from_str(&served.body).unwrap();
    assert_eq!(document["openapi"], "3.1.0");
    for rest in served.body.split("\"#/components/schemas/").skip(1) {
        let name = rest.split('"').next().unwrap();
        assert!(document["components"]["schemas"][name].is_object(), "no schema {name}");
    }
    generated::check("broker/docs/reference/openapi.json", &served.body);
    generated::check("broker/docs/reference/http-api.md", &markdown::render(&document));
}

/// `Routes` takes no route without its documentation, so no other code may add one.
#[test]
fn every_route_is_documented() {
    let source = repository().join("broker/protocols/http/src");
    let mut routing = BTreeSet::new();
    for file in files(&source) {
        let code = std::fs::read_to_string(&file).unwrap();
        let calls = [".route(", ".route_service(", ".nest(", ".nest_service("];
        if calls.iter().any(|call| code.contains(call)) {
            routing.insert(file.strip_prefix(&source).unwrap().to_str().unwrap().to_owned());
        }
    }
    let allowed = BTreeSet::from(
        ["console.rs", "openapi/routes.rs", "sns.rs", "sqs.rs", "tunnel.rs"].map(str::to_owned),
    );
    assert_eq!(routing, allowed, "add routes with `Routes`; see broker/protocols/http/src/lib.rs");

    // Each module with `Routes` must also be a part of the document.
    let assembly = std::fs::read_to_string(source.join("openapi/document.rs")).unwrap();
    for file in files(&source).iter().filter(|file| !file.ends_with("openapi/document.rs")) {
        if std::fs::read_to_string(file).unwrap().contains("Routes::new()") {
            let call = format!("{}::routes()", file.file_stem().unwrap().to_str().unwrap());
            assert!(assembly.contains(&call), "`openapi()` does not merge {call}");
        }
    }
}

#[tokio::test]
async fn the_documented_query_parameters_are_those_that_the_broker_takes() {
    let broker = start().await;
    let document = document(&broker).await;
    for operation in operations(&document) {
        let request = format!("{} {}", operation.method, operation.example_path());
        if operation.details["tags"][0] == "Monitoring" {
            assert_eq!(send(&broker, &request).await.status, 200, "{request}");
            continue;
        }
        // The error lists the parameters that the operation takes.
        let error: Value = send(&broker, &format!("{request}?other=1")).await.json(400).remove(0);
        let (_, list) = text(&error["error"]).split_once("; ").unwrap();
        let list = list.rsplit_once("takes ").or_else(|| list.split_once("expected ")).unwrap().1;
        let taken: BTreeSet<&str> = list
            .split([' ', ','])
            .filter(|word| !["", "or", "and", "no", "parameters"].contains(word))
            .collect();
        let documented: BTreeSet<&str> =
            operation.parameters("query").into_iter().map(|value| text(&value["name"])).collect();
        assert_eq!(documented, taken, "{request}");
    }
}

#[tokio::test]
async fn requests_that_reach_no_handler_get_json_errors() {
    let broker = start().await;
    let document = document(&broker).await;
    for operation in operations(&document) {
        let response = send(&broker, &format!("PUT {}", operation.example_path())).await;
        let allowed = response.head.lines().find_map(|line| line.strip_prefix("allow: "));
        assert!(allowed.is_some_and(|all| all.contains(&operation.method)), "{response:?}");
        assert_eq!(response.json::<Value>(405)[0]["code"], "bad request");

        // A key of a module's state can be any bytes.
        for parameter in operation.parameters("path").iter().filter(|value| value["name"] != "key")
        {
            let path = operation.example_path().replace(text(&parameter["example"]), "%FF");
            let response = send(&broker, &format!("{} {path}", operation.method)).await;
            assert_eq!(response.json::<Value>(400)[0]["code"], "bad request");
        }
    }
}

#[tokio::test]
#[ignore = "long; needs schemathesis"]
async fn long_running_schemathesis_finds_no_deviation_from_the_document() {
    let checks = [
        "not_a_server_error",
        "status_code_conformance",
        "content_type_conformance",
        "response_headers_conformance",
        "response_schema_conformance",
        "negative_data_rejection",
        "unsupported_method",
    ];
    let mut command = Command::new(require("schemathesis"));
    let broker = start().await;
    let url = format!("http://{}", broker.connection().http.as_ref().unwrap());
    // For its caches.
    let directory = tempfile::tempdir().unwrap();
    command
        .args(["run", format!("{url}/openapi.json").as_str()])
        .args(["--header", format!("Authorization: Bearer {}", broker.token()).as_str()])
        .args(["--checks", checks.join(",").as_str()])
        .args(["--phases", "examples,coverage,fuzzing", "--max-examples", "30"])
        .args(["--seed", "1", "--generation-database", "none"])
        // A busy machine must not fail the test.
        .args(["--suppress-health-check", "all", "--request-timeout", "60", "--no-color"])
        .env("SCHEMATHESIS_HOOKS", repository().join("tests/e2e/openapi/hooks.py"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("LOGMILL_URL", &url)
        .env("LOGMILL_TOKEN", broker.token())
        .current_dir(directory.path())
        .kill_on_drop(true);
    CommandResult::run(&mut command, b"").await.ok();
}
