//! The defaults of the tools for writing modules. `scenarios/versions.rs` tests changed windows and
//! types in each language.

use logmill_tests::{Terminal, guest};

use crate::PROGRAM;

#[tokio::test]
async fn dev_reports_a_result_that_depends_on_a_variable() {
    let component = guest("stream").await;
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    let input = |scripts: [&str; 3]| {
        let line = |script| format!("{{\"k\":\"a\",\"v\":\"{script}\"}}\n");
        write("in.ndjson", &scripts.map(line).concat());
    };
    let project = format!(
        "name = 'm'\ncomponent = {component:?}\n\
         input = {{ file = 'in.ndjson', topic = 'in', key = '/k', value = '/v' }}\n\
         deploy = {{ on = ['in'], out = ['out'] }}\n"
    );
    write("logmill.toml", &project);

    // The step `count` counts in the state, and `uses` in a variable.
    input(["count n", "uses", "uses"]);
    let mut dev = Terminal::start(PROGRAM, dir.path(), "logmill dev .");
    let line = dev.wait_for_line(&["m is not deterministic"]).await;
    assert!(line.contains("line 3 of") && line.contains("in.ndjson"), "{line}");

    input(["uses", "uses", "count n"]);
    dev.wait_for_line(&["m is not deterministic", "line 2 of"]).await;
    assert!(dev.interrupt().await.success());
}
