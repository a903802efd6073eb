//! Derives the operations that need a row from the broker and its source code.

use std::collections::BTreeSet;

use bytes::Buf as _;
use logmill_tests::kafka::{Api, Connection, fields};
use logmill_tests::{Connector, get, repository};
use logmill_wire::Request;
use serde_json::Value;

/// The operations that no row covers.
pub(super) async fn missing(broker: &Connector, covered: &BTreeSet<String>) -> Vec<String> {
    let service = sources("service/src").concat();
    let quic = sources("protocols/quic/src/connection.rs").concat();
    let sqs = sources("protocols/sqs/src/api.rs").concat();
    let is_sqs_operation =
        |text: &&str| text.starts_with(char::is_uppercase) && text.chars().all(char::is_alphabetic);
    let sns = sources("protocols/sns/src/api.rs").concat();
    let sns =
        sns.lines().filter_map(|line| Some(line.trim().strip_prefix('"')?.split_once("\" =>")?.0));
    let handles = [".open(\"", ".look_up(\""].into_iter();
    let handles = handles.flat_map(|call| between(&service, call, "\""));
    let pubsub = sources("protocols/pubsub/src/connection.rs").concat();
    let is_pubsub_method =
        |text: &&str| text.starts_with("Publisher/") || text.starts_with("Subscriber/");
    let redis = sources("protocols/redis/src/command.rs").concat();
    let lists: [Vec<String>; 9] = [
        Request::NAMES.iter().map(|name| format!("QUIC {name}")).collect(),
        between(&quic, "StreamKind::", " ").map(|kind| format!("QUIC stream {kind}")).collect(),
        // Uploads, and the operations that only other protocols offer.
        between(&service, "operation!(\"", "\"").map(str::to_owned).collect(),
        handles.map(str::to_owned).collect(),
        kafka_keys(broker).await.iter().map(|key| format!("Kafka API key {key}")).collect(),
        between(&sqs, "\"", "\"")
            .filter(is_sqs_operation)
            .map(|name| format!("SQS {name}"))
            .collect(),
        sns.map(|name| format!("SNS {name}")).collect(),
        between(&pubsub, "\"", "\"")
            .filter(is_pubsub_method)
            .map(|name| format!("Pub/Sub {name}"))
            .collect(),
        between(&redis, "\"x", "\"")
            .map(|name| format!("Redis X{}", name.to_uppercase()))
            .collect(),
    ];
    assert!(lists.iter().all(|list| list.len() > 3), "the source code has moved: {lists:?}");
    let mut missing = lists.concat();
    missing.retain(|name| !covered.contains(name));

    let mut routes = routes();
    routes.extend(documented_routes(broker).await);
    assert!(routes.len() > 20, "the source code has moved: {routes:?}");
    let requests = covered.iter().filter_map(|name| name.strip_prefix("HTTP "));
    let routed: BTreeSet<_> = requests.filter_map(|request| route_of(&routes, request)).collect();
    missing.extend(routes.iter().filter(|route| !routed.contains(route)).cloned());
    missing
}

async fn kafka_keys(broker: &Connector) -> Vec<i16> {
    let response = Connection::open(broker).await.call(Api::ApiVersions, 0, &fields()).await;
    response[6..].chunks(6).map(|mut api| api.get_i16()).collect()
}

/// The routes of the HTTP API, such as `GET /topics/{topic}/records`.
async fn documented_routes(broker: &Connector) -> Vec<String> {
    let document: Value = serde_json::from_str(&get(broker, "/openapi.json").await.1).unwrap();
    let mut routes = Vec::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let methods = item.as_object().unwrap().keys();
        routes.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    routes
}

/// The routes of the SQS and SNS APIs and the console, such as `GET /topics/{topic}`.
fn routes() -> BTreeSet<String> {
    let methods = |code: &str| {
        let all = ["get", "post", "put", "patch", "delete", "any"].into_iter();
        let calls = |name: &&str| {
            [" ", "."].iter().any(|before| code.contains(&format!("{before}{name}(")))
        };
        all.filter(calls).map(str::to_uppercase).collect::<Vec<_>>()
    };
    let paths = |code: &str| between(code, "\"/", "\"").map(str::to_owned).collect::<Vec<_>>();
    let mut routes = BTreeSet::new();
    let mut files = [sources("protocols/http/src"), sources("protocols/console/src")].concat();
    let documented = sources("protocols/http/src/openapi/routes.rs");
    files.retain(|file| !documented.contains(file));
    let tunnel = format!(".route({:?}", logmill_wire::tunnel::PATH);
    for file in files {
        let file = file.replace(".route(PATH, get(open)", &format!("{tunnel}, get(open)"));
        for call in file.split(".route(").skip(1).map(arguments) {
            // A variable stands for all paths of its file, or for the methods of its function.
            let paths =
                Some(paths(call)).filter(|paths| !paths.is_empty()).unwrap_or_else(|| paths(&file));
            let function = between(&file, "fn routes(", "\n}").next().unwrap_or_default();
            let methods = Some(methods(call))
                .filter(|found| !found.is_empty())
                .unwrap_or_else(|| methods(function));
            assert!(!paths.is_empty() && !methods.is_empty(), "can't read the route {call}");
            for path in paths {
                routes.extend(methods.iter().map(|method| format!("{method} /{path}")));
            }
        }
    }
    routes
}

/// The most specific route that matches a request line.
fn route_of<'a>(routes: &'a BTreeSet<String>, request: &str) -> Option<&'a String> {
    let segments: Vec<_> = request.split('?').next()?.split('/').collect();
    let matching = routes.iter().filter(|route| {
        route.split('/').count() == segments.len()
            && route
                .split('/')
                .zip(&segments)
                .all(|(pattern, segment)| pattern == *segment || pattern.starts_with('{'))
    });
    matching.min_by_key(|route| route.matches('{').count())
}

/// The code up to the parenthesis that closes a call.
fn arguments(code: &str) -> &str {
    let mut depth = 1;
    let end = code.find(|character| {
        depth += i32::from(character == '(') - i32::from(character == ')');
        depth == 0
    });
    &code[..end.unwrap()]
}

fn between<'a>(code: &'a str, start: &'a str, end: &'a str) -> impl Iterator<Item = &'a str> {
    code.split(start).skip(1).filter_map(move |rest| rest.split(end).next())
}

/// The production code of a file or directory in `broker`.
fn sources(path: &str) -> Vec<String> {
    let path = repository().join("broker").join(path);
    if path.is_dir() {
        let entries = path.read_dir().unwrap().map(|entry| entry.unwrap().path());
        let entries = entries.filter(|entry| entry.file_stem().unwrap() != "tests");
        return entries.flat_map(|entry| sources(entry.to_str().unwrap())).collect();
    }
    let code = std::fs::read_to_string(path).unwrap();
    vec![code.split("#[cfg(test)]\nmod tests {").next().unwrap().to_owned()]
}
