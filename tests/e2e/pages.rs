//! Runs the `console` blocks of the README and the book, with one test for each page.
//!
//! `tests/README.md` describes the directives.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use logmill_tests::pages::{self, Environment, Failure, Page};
use logmill_tests::{DEADLINE, repository, require, require_python, search_path};

use super::tunnel::proxy::{Kind, Proxied};
use crate::PROGRAM;

/// Runs a page, given its path in the repository.
fn run_page(path: &str) {
    let markdown = fs::read_to_string(repository().join(path)).unwrap();
    assert!(pages::has_console_block(&markdown), "{path} has no console block");
    run(&markdown, DEADLINE).unwrap_or_else(|failure| panic!("{path}:{failure}"));
}

fn run(markdown: &str, patience: Duration) -> Result<(), Failure> {
    run_in(tempfile::tempdir().unwrap().path(), markdown, patience)
}

/// Runs a page whose home directory is `user` in `root`.
fn run_in(root: &Path, markdown: &str, patience: Duration) -> Result<(), Failure> {
    let page = Page::parse(markdown)?;
    if page.needs_python {
        require_python("boto3, confluent_kafka");
        require("kcat");
        require("curl");
    }
    let environment = Environment {
        program: PROGRAM.path().into(),
        root: root.canonicalize().unwrap(),
        search_path: search_path(),
        patience,
    };
    pages::run(&page, &environment, &mut |_, difference| difference.map_or(Ok(()), Err))
}

#[test]
#[ignore = "needs python3"]
fn readme() {
    require("python3");
    run_page("README.md");
}

const TUTORIAL: &str = "broker/docs/tutorial.md";

/// Returns the tutorial as a reader of one language sees it. The lines of the other languages' tabs
/// are blank, so that a failure has the line number of the file.
fn tutorial_in(language: &str) -> String {
    let markdown = fs::read_to_string(repository().join(TUTORIAL)).unwrap();
    let chosen_tab = format!("<div data-tab=\"{language}\">");
    assert!(markdown.contains(&chosen_tab), "{TUTORIAL} has no tab for {language}");

    let mut page = String::new();
    let mut is_in_other_tab = false;
    for line in markdown.lines() {
        if line.starts_with("<div data-tab=") {
            is_in_other_tab = line != chosen_tab;
        } else if line == "</div>" {
            is_in_other_tab = false;
        }
        if !is_in_other_tab {
            page.push_str(line);
        }
        page.push('\n');
    }
    page
}

/// The tests of the TypeScript SDK check the code in the TypeScript tabs.
#[test]
#[ignore = "needs python3"]
fn tutorial() {
    require("python3");
    run(&tutorial_in("Python"), DEADLINE).unwrap_or_else(|failure| panic!("{TUTORIAL}:{failure}"));
}

#[test]
#[ignore = "long"]
fn long_running_tutorial_in_rust() {
    run(&tutorial_in("Rust"), DEADLINE).unwrap_or_else(|failure| panic!("{TUTORIAL}:{failure}"));
}

/// The tutorial's commands know only the address of a proxy, instead of finding `logmill dev`. This
/// test follows the Rust tabs, because a Python project would install its tools once for each proxy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs nginx, HAProxy and sshd"]
async fn long_running_tutorial_through_each_proxy() {
    let markdown = tutorial_in("Rust");
    let (before, rest) = markdown.split_once("<!-- background: Press Ctrl-C -->").unwrap();
    let (_starts_the_broker, after) = rest.split_once("\n```\n").unwrap();
    for kind in Kind::ALL {
        let proxied = Box::pin(Proxied::start(kind)).await;
        // The runner would replace a port that the page itself names.
        let export = |(name, value)| format!("export {name}={value}\n");
        let exports: String = proxied.proxy.variables().into_iter().map(export).collect();
        let file = proxied.broker.data().write_secret("proxy.env", exports);
        let page = format!("{before}```console\n$ source {}\n```\n{after}", file.display());
        let result = tokio::task::block_in_place(|| run(&page, DEADLINE));
        result.unwrap_or_else(|failure| panic!("through {kind:?}: {failure}"));
    }
}

#[test]
#[ignore = "long; needs python3"]
fn long_running_repairing_a_pipeline() {
    require("python3");
    run_in_clone("broker/docs/guides/repair.md", &["examples/invoices"]);
}

/// Follows the Python tabs.
#[test]
#[ignore = "long; needs python3 and curl"]
fn long_running_payments_tutorial() {
    require_python("logmill_client");
    require("curl");
    run_in_clone(
        "broker/docs/tutorial-payments.md",
        &["examples/payments", "examples/payments/python"],
    );
}

/// Runs a page that starts in a clone of the repository. It may edit these directories, so they are copies, without installed tools.
fn run_in_clone(path: &str, directories: &[&str]) {
    let markdown = &fs::read_to_string(repository().join(path)).unwrap();
    let root = tempfile::tempdir().unwrap();
    let clone = root.path().join("user");
    for dir in directories {
        fs::create_dir_all(clone.join(dir)).unwrap();
        let files = fs::read_dir(repository().join(dir)).unwrap().map(Result::unwrap);
        for file in files.filter(|file| file.path().is_file()) {
            fs::copy(file.path(), clone.join(dir).join(file.file_name())).unwrap();
        }
    }
    symlink(repository().join("sdk"), clone.join("sdk")).unwrap();
    run_in(root.path(), markdown, DEADLINE).unwrap_or_else(|failure| panic!("{path}:{failure}"));
}

/// What the example leaves to a browser: the console links an invoice and its order in both directions.
const LINEAGE_IN_THE_CONSOLE: &str = r#"
```console
$ curl -s http://127.0.0.1:7461/topics/invoices/0/1 | grep -o 'href="/topics/orders/[^"]*"'
href="/topics/orders/0/2"
$ curl -s http://127.0.0.1:7461/topics/orders/0/2 > order.html
$ grep -ao 'href="/topics/invoices/[^"]*"' order.html
href="/topics/invoices/0/1"
$ grep -aoE '<dt>(key|country|amqp-exchange)</dt><dd><code>[^<]*' order.html
<dt>key</dt><dd><code>order.placed
<dt>country</dt><dd><code>FR
<dt>amqp-exchange</dt><dd><code>orders
```
"#;

#[test]
#[ignore = "needs python"]
fn example_across_protocols() {
    require_python("pika");
    let path = "examples/across-protocols/README.md";
    let markdown = fs::read_to_string(repository().join(path)).unwrap() + LINEAGE_IN_THE_CONSOLE;
    // The page starts in a clone.
    let root = tempfile::tempdir().unwrap();
    let clone = root.path().join("user");
    fs::create_dir(&clone).unwrap();
    symlink(repository().join("examples"), clone.join("examples")).unwrap();
    run_in(root.path(), &markdown, DEADLINE).unwrap_or_else(|failure| panic!("{path}:{failure}"));
}

#[test]
fn personal_data() {
    run_page("broker/docs/operations/personal-data.md");
}

#[test]
fn declarative_setup() {
    run_page("broker/docs/guides/apply.md");
}

#[test]
#[ignore = "long"]
fn long_running_windows_timeouts_and_joins() {
    run_page("broker/docs/guides/streams.md");
}

#[test]
#[ignore = "needs python"]
fn protocol_kafka() {
    run_page("broker/docs/protocols/kafka.md");
}

#[test]
#[ignore = "needs python"]
fn protocol_amqp() {
    run_page("broker/docs/protocols/amqp.md");
}

#[test]
#[ignore = "needs python"]
fn protocol_sqs() {
    run_page("broker/docs/protocols/sqs.md");
}

#[test]
#[ignore = "needs python"]
fn protocol_sns() {
    run_page("broker/docs/protocols/sns.md");
}

#[test]
#[ignore = "needs python"]
fn protocol_redis() {
    run_page("broker/docs/protocols/redis.md");
}

#[test]
#[ignore = "needs python"]
fn protocol_pubsub() {
    run_page("broker/docs/protocols/pubsub.md");
}

/// The runner itself.
mod runner {
    use super::*;

    #[test]
    fn directives_and_several_brokers_work() {
        run_page("tests/e2e/pages/sample.md");
    }

    #[test]
    fn a_failure_has_the_line_the_command_and_both_outputs() {
        let failure = run("\n```console\n$ true\n$ echo 2 records\n1 record\n```", DEADLINE);
        let expected = "4: the output differs\n$ echo 2 records\n\
                        --- expected\n1 record\n--- actual\n2 records\n";
        assert_eq!(failure.unwrap_err().to_string(), expected);
    }

    #[test]
    fn a_page_that_differs_from_its_commands_fails() {
        for (directive, block, expected) in [
            ("", "$ false", "exited with 1"),
            ("", "$ echo warning >&2", "the output differs"),
            ("", "$ exit", "the shell exited"),
            ("", "$ logmill status", "no broker found"),
            ("<!-- exit: 3 -->", "$ true", "no command of the block exited with 3"),
            ("<!-- eventually -->", "$ ls\nnever", "the output differs"),
            ("<!-- eventually -->", "$ echo >> f; wc -l < f\n2", "not read-only"),
            ("<!-- background: up -->", "$ echo down", "before \"up\" was printed"),
            ("<!-- background: up -->", "$ echo up\ndown", "the output differs"),
            ("<!-- stop: dev -->", "$ true", "no background command"),
            ("<!-- file: ../f -->", "", "below the working directory"),
        ] {
            let page = format!("{directive}\n```console\n{block}\n```");
            let failure = run(&page, Duration::from_millis(300)).unwrap_err();
            assert!(failure.message.contains(expected), "{page}\n{failure}");
        }
    }
}
