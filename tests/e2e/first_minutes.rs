//! A new user's first steps: the demo, the basic commands, and a new module.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

use logmill_tests::{
    Broker, CommandResult, Terminal, example, guest, pages, remove_cargo_variables, repository,
    within,
};
use rustix::process::Signal;
use tokio::process::Command;

use crate::PROGRAM;

/// Runs a cargo command of the README in the repository, in the profile of the tests. Fails if it
/// compiles anything but the `logmill` binary, which the tests don't build.
async fn cargo(line: &str, variables: &[(&str, &str)]) -> CommandResult {
    let mut words = line.strip_prefix("cargo ").expect("a cargo command").split(' ');
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(words.next()).args((!cfg!(debug_assertions)).then_some("--release")).args(words);
    remove_cargo_variables(&mut cargo);
    cargo.envs(variables.iter().copied()).env("CARGO_TERM_COLOR", "never");
    let result = CommandResult::run(cargo.current_dir(repository()), b"").await.ok();
    // Later lines come from the program, which may build modules.
    let build = result.stderr.lines().take_while(|line| !line.contains("Finished"));
    for compiled in build.filter(|line| line.contains("Compiling")) {
        let is_binary = compiled.contains("logmill-cli");
        assert!(is_binary, "`{line}` does not share the tests' build: {compiled}");
    }
    result
}

/// Returns the output that the README shows for a command.
fn output_in_readme(line: &str) -> String {
    let readme = std::fs::read_to_string(repository().join("README.md")).unwrap();
    let blocks = readme.split("```").filter_map(|block| block.strip_prefix("console\n"));
    let mut commands = blocks.flat_map(|block| pages::commands(block, 1).unwrap());
    commands
        .find(|command| command.text.trim_end() == line)
        .expect("the README shows the command")
        .expected
}

/// Occupies the standard port of every listener. A failure means that it is occupied already.
fn occupy_standard_ports() -> Vec<(io::Result<TcpListener>, io::Result<UdpSocket>)> {
    let defaults = serde_json::to_value(logmill_server::Config::new("unused".into())).unwrap();
    let values = defaults.as_object().unwrap().values();
    let addresses = values.filter_map(|value| value.as_str()?.parse::<SocketAddr>().ok());
    addresses.map(|address| (TcpListener::bind(address), UdpSocket::bind(address))).collect()
}

#[tokio::test]
async fn the_demo_runs_next_to_another_broker_and_shares_the_build_of_the_tests() {
    cargo("cargo build --bin logmill", &[]).await;
    let occupied = occupy_standard_ports();
    assert!(occupied.len() >= 3, "{occupied:?}");
    let store = tempfile::tempdir().unwrap();
    let url = format!("file://{}", store.path().display());
    let other_broker = [("LOGMILL_STORE", url.as_str()), ("LOGMILL_HTTP", "127.0.0.1:7461")];
    let mut bench = PROGRAM.command_line(store.path(), "logmill bench produce --records 100");
    CommandResult::run(bench.env_remove("LOGMILL_FREE_PORTS").envs(other_broker), b"").await.ok();
    let result = cargo("cargo run -- demo", &other_broker).await;
    assert_eq!(store.path().read_dir().unwrap().count(), 0, "the other broker's store was used");
    for shown in [
        "github.issues",
        "dead-lettered",
        "skipped as duplicates",
        "octo-org/octo-repo waited",
        "3 dead letters were redriven",
    ] {
        assert!(result.stdout.contains(shown), "the demo shows {shown}: {result}");
    }
    let excerpt = output_in_readme("cargo run -- demo");
    assert!(pages::matches(&excerpt, &result.stdout), "the README shows:\n{excerpt}\n{result}");
}

#[tokio::test]
async fn a_canceled_demo_removes_its_data() {
    for signal in [Signal::INT, Signal::HUP] {
        let temporary = tempfile::tempdir().unwrap();
        let mut demo =
            Terminal::spawn(PROGRAM.command().arg("demo").env("TMPDIR", temporary.path()));
        demo.wait_for_line(&["Deployed"]).await;
        assert_eq!(demo.stop_with(signal).await.code(), Some(1), "{signal:?}");
        assert_eq!(temporary.path().read_dir().unwrap().count(), 0, "{signal:?}");
    }
}

#[tokio::test]
async fn a_demo_whose_output_is_closed_removes_its_data() {
    let temporary = tempfile::tempdir().unwrap();
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    let mut demo = PROGRAM.command();
    demo.arg("demo").env("TMPDIR", temporary.path()).stdout(writer);
    assert!(within("the demo exits", demo.status()).await.unwrap().success());
    assert_eq!(temporary.path().read_dir().unwrap().count(), 0);
}

/// Runs the basic commands in order, in one directory, against the broker that they start.
#[tokio::test]
async fn the_first_commands_of_a_new_user_work() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let mut dev = Terminal::start(PROGRAM, dir, "logmill dev");
    dev.wait_for_line(&["ready"]).await;
    run(dir, "logmill produce greetings hello --key anna").await;
    let read = run(dir, "logmill consume greetings").await;
    assert!(read.stdout.contains("hello"), "{read}");
    run(dir, "logmill module new shout").await;
    run(dir, "logmill module deploy shout").await;
    run(dir, "logmill produce shout.in anna").await;
    let loud = logmill_tests::until("the module has handled the record", async || {
        let read = run(dir, "logmill consume shout.out").await;
        (!read.stdout.is_empty()).then_some(read)
    })
    .await;
    assert!(loud.stdout.contains("hello, anna"), "{loud}");
    for printed in [true, false] {
        let shared = run(dir, "logmill consume shout.out --group printers").await;
        assert_eq!(shared.stdout.contains("hello, anna"), printed, "{shared}");
    }
    let described = run(dir, "logmill module describe shout").await;
    assert!(described.stdout.contains("running"), "{described}");
    let status = run(dir, "logmill status").await;
    assert!(status.stdout.contains("greetings"), "{status}");
    // The shell turns the quotes into an argument with a single space.
    let blank = r#"logmill produce shout.in " ""#;
    let mut produce = PROGRAM.command_line(dir, blank.trim_end_matches(r#"" ""#));
    CommandResult::run(produce.arg(" "), b"").await.ok();
    run(dir, "logmill dlq ls").await;
    logmill_tests::until("the blank name is a dead letter", async || {
        let dead = run(dir, "logmill dlq show shout").await;
        dead.stdout.contains("the name is blank").then_some(())
    })
    .await;
    let redriven = run(dir, "logmill dlq redrive shout").await;
    assert!(redriven.stdout.contains("redriven to shout: 1 of shout.dlq"), "{redriven}");
    let replay = run(dir, "logmill replay shout --from earliest").await;
    assert!(replay.stdout.contains("; 0 differences"), "{replay}");
    let bench = run(dir, "logmill bench produce --records 100000").await;
    assert!(bench.stdout.contains("raw disk"), "{bench}");
    let second = CommandResult::run(&mut PROGRAM.command_line(dir, "logmill dev"), b"").await;
    second.rejected(1, "a broker is already running for this directory");
    assert!(dev.interrupt().await.success());

    // On another path and free ports.
    let serve = "logmill serve --data /var/lib/logmill";
    let data = dir.join("data");
    let serve = serve.replace("/var/lib/logmill", data.to_str().unwrap());
    let mut serve = Terminal::start(PROGRAM, dir, &serve);
    serve.wait_for_line(&["ready"]).await;
    assert!(data.join("connection.json").exists());
    assert!(serve.interrupt().await.success());
}

#[tokio::test]
async fn dev_runs_an_example_shows_its_outcomes_and_repeats_its_input() {
    let dir = tempfile::tempdir().unwrap();
    let line = format!("logmill dev {}", example("github-triage").display());
    let mut dev = Terminal::start(PROGRAM, dir.path(), &line);
    dev.wait_for_line(&["ready"]).await;
    for module in ["route", "triage", "opened"] {
        dev.wait_for_line(&["deployed", module]).await;
    }
    dev.wait_for_line(&["329 records"]).await;
    dev.wait_for_line(&["triage", "48 done", "2 dead-lettered", "lag 0"]).await;
    dev.send_input("r\n").await;
    // Handled records are skipped, and the dead-lettered ones fail again.
    dev.wait_for_line(&["triage", "48 done", "4 dead-lettered", "56 duplicates", "lag 0"]).await;
    run(dir.path(), "logmill module describe triage").await;
    assert!(dev.interrupt().await.success());
    let result =
        CommandResult::run(&mut PROGRAM.command_line(dir.path(), "logmill topic ls"), b"").await;
    result.rejected(1, "no broker found");
}

#[tokio::test]
async fn dev_shows_the_log_and_verdicts_of_a_module_that_is_added_later() {
    let component = guest("stateful").await;
    let module = |name: &str| {
        format!(
            "[[module]]\nname = \"{name}\"\npath = \".\"\ncomponent = {component:?}\n\
             [module.deploy]\non = [\"in\"]\nout = [\"out\"]\nfrom = \"earliest\"\n"
        )
    };
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("logmill.toml");
    let project = "[input]\nfile = \"in.ndjson\"\ntopic = \"in\"\nvalue = \"/v\"\n".to_owned()
        + &module("first");
    std::fs::write(&file, &project).unwrap();
    // The module logs that the second record repeats the key.
    std::fs::write(dir.path().join("in.ndjson"), "{\"v\":\"0 once k\"}\n".repeat(2)).unwrap();
    let mut dev = Terminal::start(PROGRAM, dir.path(), "logmill dev .");
    dev.wait_for_line(&["first: in/0@0 done"]).await;

    std::fs::write(&file, project + &module("added")).unwrap();
    // Log lines and verdicts are not ordered relative to each other.
    let mut missing = vec!["added: in/0@0 done", "added in/0@1: k was seen"];
    while !missing.is_empty() {
        let line = dev.wait_for_line(&["added"]).await;
        missing.retain(|text| !line.contains(text));
    }
    assert!(dev.interrupt().await.success());
}

#[tokio::test]
async fn dev_survives_a_broken_project_and_summarizes_a_load() {
    const RECORDS: usize = 500;
    let component = guest("scripted").await;
    let project = format!(
        "name = 'm'\nworld = 'consumer'\ncomponent = {component:?}\n\
         input = {{ file = 'in.ndjson', topic = 'in', value = '/v' }}\n\
         deploy = {{ on = ['in'], out = ['out'], max_attempts = 2, backoff = 'fixed:1ms' }}\n"
    );
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write("logmill.toml", "name = ");
    // Errors go to stderr.
    let mut command = Command::new("sh");
    let program = PROGRAM.command();
    let program = program.as_std();
    command.args(["-c", r#"exec "$0" dev . 2>&1"#]).arg(program.get_program());
    command.envs(program.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let mut dev = Terminal::spawn(command.current_dir(dir.path()).kill_on_drop(true));
    dev.wait_for_line(&["error:", "logmill.toml:1:"]).await;

    write("logmill.toml", &project);
    dev.wait_for_line(&["error: cannot read the input"]).await;
    assert!(run(dir.path(), "logmill module ls -o json").await.stdout.is_empty());

    let line = |at: usize| format!("{{\"v\":\"{at} {}\"}}\n", ["done 1", "fail"][at % 2]);
    write("in.ndjson", &(0..RECORDS).map(line).collect::<String>());
    dev.wait_for_line(&["fed 500 records"]).await;
    let mut missing = vec!["attempt failed", "more error lines like", "250 open in m.dlq"];
    let mut lines = 0;
    while !missing.is_empty() {
        let line = dev.wait_for_line(&[]).await;
        missing.retain(|text| !line.contains(text));
        lines += 1;
        assert!(lines < RECORDS / 5, "the events are not summarized: {line}");
    }

    // Deleting a module by hand does not end the command either.
    run(dir.path(), "logmill module delete m --yes").await;
    write("logmill.toml", &project.replace("max_attempts", "from = 'latest', max_attempts"));
    dev.wait_for_line(&["deployed", "m"]).await;
    assert!(dev.interrupt().await.success());
}

#[tokio::test]
async fn reading_a_misspelled_topic_suggests_the_right_name_and_creates_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Terminal::start(PROGRAM, dir.path(), "logmill dev");
    dev.wait_for_line(&["ready"]).await;
    run(dir.path(), "logmill produce orders 1").await;
    for (command, error) in [
        ("consume ordres", "did you mean orders?"),
        ("consume ordres -f", "did you mean orders?"),
        ("consume ordres --partition 0", "did you mean orders?"),
        ("consume ordres --group g", "did you mean orders?"),
        ("consume ordres --corrected", "did you mean orders?"),
        ("topic describe order", "did you mean orders?"),
        ("schedule ls --topic ordres", "did you mean orders?"),
        ("consume ordres.corrections", "ordres"),
        ("trace ordres 0 0", "did you mean orders?"),
        ("timeline k --topic ordres", "did you mean orders?"),
        ("consume invoices", "topic invoices does not exist; list topics"),
    ] {
        let mut command = PROGRAM.command_line(dir.path(), &format!("logmill {command}"));
        CommandResult::run(&mut command, b"").await.rejected(1, error);
    }
    assert_eq!(run(dir.path(), "logmill topic ls -o json").await.stdout.lines().count(), 1);
    assert!(dev.interrupt().await.success());
}

/// `dev` uses temporary data, so the topic is recreated after the restart.
#[tokio::test]
async fn consume_follow_continues_after_dev_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Terminal::start(PROGRAM, dir.path(), "logmill dev");
    dev.wait_for_line(&["ready"]).await;
    for value in ["one", "two"] {
        run(dir.path(), &format!("logmill produce t {value}")).await;
    }
    let mut follower = Terminal::start(PROGRAM, dir.path(), "logmill consume t -f");
    follower.wait_for_line(&["two"]).await;
    assert!(dev.interrupt().await.success());
    let mut dev = Terminal::start(PROGRAM, dir.path(), "logmill dev");
    dev.wait_for_line(&["ready"]).await;
    run(dir.path(), "logmill produce t three").await;
    follower.wait_for_line(&["three"]).await;
    assert!(dev.interrupt().await.success());
}

/// The test reads only some of the output, so the member is busy when it is interrupted.
#[tokio::test]
async fn a_busy_group_member_exits_on_ctrl_c_and_the_next_one_continues() {
    const RECORDS: usize = 50_000;
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Terminal::start(PROGRAM, dir.path(), "logmill dev");
    dev.wait_for_line(&["ready"]).await;
    std::fs::write(dir.path().join("lines"), "a line of some length\n".repeat(RECORDS)).unwrap();
    run(dir.path(), "logmill produce t --file lines").await;
    let mut member = Terminal::start(PROGRAM, dir.path(), "logmill consume t --group g -f");
    member.wait_for_line(&["a line"]).await;
    assert!(member.interrupt().await.success());
    let rest = run(dir.path(), "logmill consume t --group g").await.stdout.lines().count();
    assert!((1..RECORDS).contains(&rest), "{rest}");
    assert!(dev.interrupt().await.success());
}

pub(crate) async fn run(dir: &Path, line: &str) -> CommandResult {
    CommandResult::run(&mut PROGRAM.command_line(dir, line), b"").await.ok()
}

/// Runs outside the repository, using only the templates embedded in the binary.
#[tokio::test]
#[ignore = "long"]
async fn long_running_a_new_module_of_each_world_builds_passes_its_tests_and_deploys() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    for world in ["consumer", "stream", "router", "filter"] {
        let dir = tempfile::tempdir().unwrap();
        let project = dir.path().join(format!("my-{world}"));
        let path = project.to_str().unwrap();
        PROGRAM.run(&["module", "new", path, "--world", world]).await.ok();
        let mut test = Command::new(env!("CARGO"));
        remove_cargo_variables(&mut test);
        test.arg("test").current_dir(&project).env_remove("CARGO_TARGET_DIR");
        let tested = CommandResult::run(&mut test, b"").await.ok();
        assert!(tested.stdout.contains("test result: ok"), "{tested}");
        PROGRAM.run(&["module", "build", path]).await.ok();
        PROGRAM.run(&["module", "check", path]).await.ok();
        let name = format!("my-{world}");
        broker.logmill(&["module", "deploy", &name, path, "--on", "t"]).await.ok();
        let running = broker.running(&name).await;
        assert_eq!(running.world.as_str(), if world == "stream" { "consumer" } else { world });
        let again = PROGRAM.run(&["module", "new", path, "--world", world]).await;
        assert_eq!(again.code, Some(1), "an existing directory is left unchanged: {again}");
    }
}
