//! Invalid project files, and the locations of their errors.

use super::{DEFAULT_ENVIRONMENT, Error, Location, SECRET, declare};

const TOPIC: &str = "[[topic]]\nname = 't'\n";
const QUEUE: &str = "[[queue]]\nname = 'q'\non = ['t']\n";
const BINDING: &str = "[[binding]]\nname = 'b'\non = ['t']\nout = ['u']\n";
const WEBHOOK: &str = "[[webhook]]\nname = 'w'\non = ['t']\nurl = 'u'\n";
const CRON: &str = "[[cron]]\nname = 'c'\nschedule = 's'\nout = 't'\n";
const TOKEN: &str = "[[token]]\nname = 'k'\n";
const MODULE: &str = "name = 'a'\n";
const DEPLOY: &str = "name = 'a'\n[deploy]\n";

/// Each row is a valid start, a rest in which `»` marks the location of the error, and part of its message.
fn assert_rejected(environment: &str, rows: &[(&str, &str, &str)]) {
    for (start, rest, part) in rows {
        let marked = format!("{start}{rest}");
        let (before, after) = marked.split_once('»').unwrap();
        let line = before.matches('\n').count() + 1;
        let column = before.rsplit('\n').next().unwrap().chars().count() + 1;
        let error = declare(&format!("{before}{after}"), environment).unwrap_err().to_string();
        let location = Location { line, column };
        assert!(error.starts_with(&format!("/p/logmill.toml:{location}: ")), "{marked}\n{error}");
        assert!(error.contains(part), "{marked}\n{error}");
        assert!(!error.contains('\n') && !error.contains(SECRET), "{marked}\n{error}");
    }
}

#[test]
fn a_variable_cannot_name_the_source_of_a_secret() {
    let text = format!("{WEBHOOK}headers = {{ a = '${{TITLE}}', b = 'env:${{NAME}}' }}");
    let parse = |title: &str, name: &str| {
        let lookup = |variable: &str| Some(if variable == "TITLE" { title } else { name }.into());
        crate::project::Declarations::parse(&text, "/p".as_ref(), DEFAULT_ENVIRONMENT, &lookup)
    };
    parse("a title", "TOKEN").unwrap();
    for (title, name) in [("see file:/key", "TOKEN"), ("a title", "TOKEN file:/key")] {
        let error = parse(title, name).unwrap_err().to_string();
        assert!(error.contains("a variable changes the source"), "{error}");
    }
    for (table, line, value) in [
        (TOPIC, "webhook_secret = '${V}'", "github:env:HOME"),
        (TOPIC, "webhook_secret = 'github:${V}'", "file:/key"),
        (DEPLOY, "on = ['t']\nsecrets = { token = '${V}' }", "file:/key"),
        (WEBHOOK, "headers = { a = '${V:-Bearer file:/run/token}' }", "file:/key"),
    ] {
        let text = format!("{table}{line}");
        let lookup = |_: &str| Some(value.to_owned());
        let parsed =
            crate::project::Declarations::parse(&text, "/p".as_ref(), DEFAULT_ENVIRONMENT, &lookup);
        let error = parsed.unwrap_err().to_string();
        assert!(error.contains("a variable changes the source"), "{line}: {error}");
    }
}

#[test]
fn invalid_kafka_settings_are_located() {
    assert_rejected(
        DEFAULT_ENVIRONMENT,
        &[
            (TOPIC, "kafka_settings = { »'retension.ms' = 1 }", "unknown topic setting"),
            (TOPIC, "kafka_settings = { 'segment.ms' = »0 }", "segment.ms must be an integer"),
            (TOPIC, "kafka_settings = { »segment = { ms = 1 } }", "in quotes"),
        ],
    );
}

#[test]
fn invalid_structure_is_located() {
    assert_rejected(
        DEFAULT_ENVIRONMENT,
        &[
            ("", "»", "the file is empty"),
            (MODULE, "world = »?", "invalid TOML"),
            (MODULE, "»setup = []", "[[topic]]"),
            (MODULE, "»colour = 1", "unknown key `colour`"),
            (MODULE, "»path = 'a'", "unknown key `path`"),
            (MODULE, "input = »{ topic = 't' }", "missing key `file`"),
            (MODULE, "[expect]\n»verdict = 1", "unknown key `verdict`"),
            (DEPLOY, "»max-attempts = 3", "unknown key `max-attempts`"),
            (DEPLOY, "»instance = 'fresh'", "unknown key `instance`"),
            ("", "»world = 'filter'", "missing key `name`"),
            ("", "»[topic]\nname = 't'", "[[KEY]]"),
            ("", "topic = [»1]", "expected a table"),
            (TOPIC, "»[[queue]]\nname = 'q'", "missing key `on`"),
            (TOPIC, "  »partition = 1", "the keys are name, partitions,"),
            ("", "»[[token]]\nname = 'k'\ngrants = []", "the token has no rights"),
            (TOKEN, "grants = »'admin:topic:*'", "expected a list"),
            (BINDING, "headers = [»['a']]", "[NAME, VALUE]"),
            (CRON, "key = { base64 = '', »hex = '' }", "unknown key `hex`"),
            ("", "»deploy.on = []\n[[module]]\nname = 'a'\npath = 'a'", "`deploy` belongs to one"),
        ],
    );
}

#[test]
fn invalid_values_are_located() {
    assert_rejected(
        DEFAULT_ENVIRONMENT,
        &[
            ("", "project = »'a b'", "1 to 100 characters"),
            ("", "name = »'a/b'", "invalid deployment name"),
            (MODULE, "world = »'sink'", "invalid world \"sink\""),
            (MODULE, "world = »'stream'", "a stream module is deployed as a consumer"),
            (MODULE, "world = »'queue'", "use consumer, router or filter"),
            (MODULE, "input = { file = 'é', topic = 't', key = »'id' }", "invalid JSON pointer"),
            (DEPLOY, "max_attempts = »-1", "whole number"),
            (DEPLOY, "memory = »'64 MX'", "invalid size \"64 MX\""),
            (DEPLOY, "deadline = »'1'", "invalid duration \"1\""),
            (DEPLOY, "unrouted = »'drop'", "use keep or refuse"),
            (DEPLOY, "backoff = »'1s'", "invalid backoff"),
            (DEPLOY, "out = ['a',\r\n  »'=b']", "invalid output \"=b\""),
            (DEPLOY, "on = [»1.10]", "in quotes"),
            (DEPLOY, "config.team = »[1]", "text, a number or a boolean"),
            (TOPIC, "partitions = »0", "between 1 and 4096"),
            (TOPIC, "compact = »1", "true or false"),
            (TOPIC, "retention_time = »'7'", "or `unlimited`"),
            (TOPIC, "dedupe_window = »'never'", "or `off`"),
            (TOPIC, "webhook_secret = »'github:hunter/2'", "github:env:NAME"),
            (WEBHOOK, "order = »'none'", "partition or key"),
            (WEBHOOK, "headers = { a = »'Bearer env:' }", "incomplete"),
            (CRON, "value = { base64 = »'?' }", "invalid base64"),
            (TOKEN, "grants = [»'produce']", "RIGHT:KIND:PATTERN"),
            (TOKEN, "max_bytes_per_second = »0", "must be positive"),
        ],
    );
}

#[test]
fn a_conflict_is_located_at_its_last_key() {
    assert_rejected(
        DEFAULT_ENVIRONMENT,
        &[
            (MODULE, "»build = 'make'\nworld = 'filter'", "has a `build` but no `component`"),
            ("", "»[[module]]\nname = 'a'", "no `path`, `entry` or `component`"),
            (MODULE, "entry = 'a.py'\n»component = 'a.wasm'", "`entry` cannot be combined"),
            (MODULE, "build = 'make'\n»entry = 'a.py'", "`entry` cannot be combined"),
            (DEPLOY, "unrouted = 'keep'\n»alternate = 't'\nmemory = 1", "choose one"),
            (BINDING, "alternate = 't'\n»unrouted = 'keep'", "choose one"),
            (BINDING, "»any = true\npattern = 'a'", "without `headers`"),
            (TOPIC, "compact = true\n»dedupe_window = '1m'\nttl = '1h'", "combined with compact"),
            (TOPIC, "»on_full = 'reject'\npartitions = 2", "requires retention-bytes"),
        ],
    );
}

#[test]
fn the_second_use_of_a_name_is_located() {
    assert_rejected(
        DEFAULT_ENVIRONMENT,
        &[
            (TOPIC, "[[topic]]\nname = »'t'", "the topic on line 2"),
            (TOPIC, "[[topic]]\nname = »'${UNSET:-t}'", "the topic on line 2"),
            (CRON, "[[cron]]\nname = »'c'\nschedule = 's'\nout = 't'", "the cron entry on line 2"),
            (
                TOKEN,
                "grants = ['admin:topic:*']\n[[token]]\nname = »'k'\ngrants = ['admin:topic:*']",
                "token",
            ),
            (
                QUEUE,
                "[[module]]\nname = »'q'\npath = 'a'",
                "this module has the same name as the queue",
            ),
            (MODULE, "[[queue]]\nname = »'a'\non = ['t']", "the module on line 1"),
            (WEBHOOK, "[[binding]]\nname = »'w'\non = ['t']\nout = ['u']", "the webhook on line 2"),
            (
                "[[module]]\nname = 'a'\npath = 'a'\n",
                "[[module]]\nname = »'a'\npath = 'b'",
                "the module",
            ),
        ],
    );
}

#[test]
fn errors_never_contain_the_value_of_a_variable() {
    assert_rejected(
        DEFAULT_ENVIRONMENT,
        &[
            (TOPIC, "partitions = »'${UNSET}'", "the variable UNSET is not set"),
            (TOPIC, "partitions = »'${N'", "invalid variable"),
            (TOPIC, "partitions = »'${SECRET}'", "expected a number of partitions"),
            (TOPIC, "ttl = »'${SECRET}'", "expected a duration"),
            (TOKEN, "grants = ['admin:topic:a', »'admin:topic:${SECRET}']", "RIGHT:KIND:PATTERN"),
            (CRON, "key.base64 = »'?${SECRET}'", "expected base64"),
            ("", "project = »'${SECRET}'", "expected a project name"),
        ],
    );
}

#[test]
fn every_environment_is_checked_whichever_is_selected() {
    for environment in [DEFAULT_ENVIRONMENT, "prod"] {
        assert_rejected(
            environment,
            &[
                (TOPIC, "[env.prod.topic.t]\n»partition = '${N}'", "unknown key `partition`"),
                (TOPIC, "[env.prod.topic.t]\nttl = »'soon'", "invalid duration"),
                (TOPIC, "[env.prod.topic.t]\n»name = 'u'", "cannot be overridden"),
                (TOPIC, "[env.prod.topic.»u]", "no topic \"u\""),
                (TOPIC, "[env.prod.queue.»t]", "no queue \"t\""),
                (TOPIC, "[env.prod.»topics]", "unknown key `topics`"),
                (TOPIC, "[env.prod.topic]\nt = »1", "expected a table"),
                (TOPIC, "[env.»'a b']", "1 to 100 characters"),
                (MODULE, "[env.prod.module.a.deploy]\n»colour = 1", "unknown key `colour`"),
            ],
        );
    }
}

#[test]
fn errors_of_the_selected_environment_are_located_in_its_overrides() {
    assert_rejected(
        "prod",
        &[
            (TOPIC, "ttl = '1m'\n[env.prod.topic.t]\nttl = »'${UNSET}'", "UNSET is not set"),
            (TOPIC, "compact = true\n[env.prod.topic.t]\n»dedupe_window = '1m'", "with compact"),
            (QUEUE, "[env.prod.queue.q]\non = »[]", "must not be empty"),
        ],
    );
}

#[test]
fn an_environment_must_be_declared() {
    let text = format!("{TOPIC}[env.staging]");
    assert!(declare(&text, "staging").is_ok());
    let error = declare(&text, "prod").unwrap_err();
    assert!(matches!(error, Error::UnknownEnvironment { .. }), "{error}");
    assert!(error.to_string().ends_with("one of: default, staging"), "{error}");
    let error = declare(TOPIC, "prod").unwrap_err();
    assert!(error.to_string().ends_with("one of: default"), "{error}");
}

#[test]
fn invalid_utf8_has_a_line_and_a_column() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("logmill.toml"), b"project = 'a'\n# \xC3\xA9\xE9").unwrap();
    let error = crate::project::Project::load(dir.path()).unwrap_err();
    assert!(error.to_string().contains("logmill.toml:2:4: invalid UTF-8"), "{error}");
}
