//! The command line: all commands, and the global flags.

use std::ffi::OsString;
use std::path::PathBuf;
use std::pin::Pin;

use clap::error::{ContextKind, ErrorKind};
use clap::{Args, Command, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::commands::{
    apply, audit, backup, bench, binding, clean, clock, cluster, completions, console, consume,
    cron, demo, dev, dlq, erase, export, group, inspect, module, produce, queue, release, replay,
    restore, schedule, secrets, serve, status, timeline, token, top, topic, trace, webhook,
};
use crate::output::OutputFormat;
use crate::{Failure, Hooks, Output, Result, Session, help, logging, usage};

/// A durable log broker that runs your WebAssembly modules
#[derive(Debug, Parser)]
#[command(
    name = "logmill",
    version,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "Example:\n  logmill dev\n  logmill produce greetings hello\n  logmill consume greetings"
)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Commands,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
struct Global {
    /// Output format: text, or one JSON object per line
    #[arg(short, long, global = true, value_enum, default_value_t, value_name = "FORMAT")]
    output: OutputFormat,
    /// Broker to connect to: a data directory, a connection file, quic://HOST:PORT, or an HTTP URL
    ///
    /// With the https:// or http:// URL of the broker's HTTP port, no UDP is needed.
    ///
    /// Default: LOGMILL_CONNECT, then the nearest .logmill/connection.json in this directory or
    /// above, then the broker that this user runs. LOGMILL_TOKEN replaces the token of a broker
    /// that is named; if it differs from that of a broker that is found, the command fails.
    #[arg(long, global = true, value_name = "FILE|URL")]
    connect: Option<String>,
    /// Trust the certificate authorities in this PEM file
    ///
    /// Default: LOGMILL_CA, then the system trust store. Not needed for a broker's self-signed
    /// certificate, whose fingerprint is in the connection file or in LOGMILL_FINGERPRINT.
    #[arg(long, global = true, value_name = "FILE")]
    ca: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Commands {
    /// Run a demo that processes webhooks through crashes
    ///
    /// Starts a broker with temporary data, and deploys the modules of examples/github-triage.
    /// Produces the example's 329 deliveries for each of 20 repositories, including duplicates and
    /// malformed records. Kills and restarts the broker during processing. Then fixes a bug in the
    /// module, redrives the affected dead letters, and reads everything back. Fails unless every
    /// input has exactly one outcome, in order. Finally, it repairs the module's earlier outputs.
    ///
    /// The compiled modules are part of this program, so the demo needs no compiler or network. Outside
    /// of a checkout, it saves their sources in the user's cache directory.
    #[command(after_help = "Example:\n  logmill demo")]
    Demo,
    Dev(dev::Args),
    Serve(Box<serve::Args>),
    Plan(apply::PlanArgs),
    Apply(apply::Args),
    Export(export::Args),
    /// Show broker status: disk, topics, lag, halted lanes, dead letters
    #[command(after_help = "Example:\n  logmill status")]
    Status,
    /// Monitor the broker live: problems, rates and lag
    #[command(after_help = "Example:\n  logmill top")]
    Top,
    /// Print a link to the broker's web console
    ///
    /// The link signs you in with the token that this command uses.
    #[command(after_help = "Example:\n  logmill console")]
    Console,
    Backup(backup::Args),
    Restore(restore::Args),
    Release(release::Args),
    Erase(erase::Args),
    /// Remove deleted and expired data from the disk or the bucket now
    ///
    /// The broker does this by itself within its deletion deadline, 14 days by default. It rewrites
    /// every file that has deleted topics, expired records, overwritten values or erased keys, and
    /// this command waits until the old files are gone. The work continues if you stop the command.
    #[command(after_help = "Example:\n  logmill clean")]
    Clean,
    Audit(audit::Args),
    #[command(subcommand)]
    Clock(clock::Commands),
    #[command(subcommand)]
    Secrets(secrets::Commands),
    #[command(subcommand)]
    Cluster(cluster::Commands),
    #[command(subcommand)]
    Topic(topic::Commands),
    Produce(produce::Args),
    Consume(consume::Args),
    #[command(subcommand)]
    Schedule(schedule::Commands),
    #[command(subcommand)]
    Cron(cron::Commands),
    #[command(subcommand)]
    Group(group::Commands),
    #[command(subcommand)]
    Queue(queue::Commands),
    #[command(subcommand)]
    Binding(binding::Commands),
    #[command(subcommand)]
    Token(token::Commands),
    #[command(subcommand)]
    Module(module::Commands),
    #[command(subcommand)]
    Webhook(webhook::Commands),
    #[command(subcommand)]
    Dlq(dlq::Commands),
    Trace(trace::Args),
    Timeline(timeline::Args),
    Replay(Box<replay::Args>),
    #[command(subcommand)]
    Inspect(inspect::Commands),
    #[command(subcommand)]
    Bench(bench::Commands),
    Completions(completions::Args),
}

/// Returns the definition of all commands and flags, for generating documentation and completions.
#[must_use]
pub fn command() -> Command {
    help::arrange(allow_negative_numbers(Cli::command()))
}

/// Lets every argument of `command` and its subcommands take a negative number as its value.
fn allow_negative_numbers(command: Command) -> Command {
    let command = command.mut_args(|arg| {
        if arg.get_action().takes_values() { arg.allow_negative_numbers(true) } else { arg }
    });
    command.mut_subcommands(allow_negative_numbers)
}

impl Cli {
    /// Parses the command line. If it requests help or the version, prints that and returns
    /// [`Failure::HelpShown`].
    pub(crate) fn read(args: &[OsString]) -> Result<Self, Failure> {
        parse(args).map_err(|error| {
            let is_help = error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
            if is_help || !error.use_stderr() {
                // Ignore a closed stdout.
                let _ = error.print();
                return Failure::HelpShown(u8::try_from(error.exit_code()).unwrap_or(2));
            }
            let message = on_one_line(&error.render().to_string());
            let tip = hyphen_tip(&error, args).unwrap_or_default();
            Failure::Usage(format!("{message}{tip}; see `{} --help`", command_path(args)))
        })
    }

    /// Starts logging, runs the parsed command, and then flushes its output and closes its
    /// connection.
    pub(crate) async fn run(self, hooks: Hooks) -> Result<()> {
        logging::start(match self.command {
            // Include lifecycle events.
            Commands::Serve(_) => "info,quinn=warn,object_store=warn,slatedb=warn",
            // `consume` has its own warning about undecidable records.
            _ => "warn,quinn=error,logmill_client::undecidable=off",
        })?;

        let Global { output, connect, ca } = self.global;
        let is_local = matches!(
            self.command,
            Commands::Demo
                | Commands::Dev(_)
                | Commands::Serve(_)
                | Commands::Inspect(_)
                | Commands::Completions(_)
        );
        if is_local && (connect.is_some() || ca.is_some()) {
            return Err(usage(
                "this command does not connect to a broker; remove --connect and --ca",
            ));
        }

        let output = Output::stdout(output);
        let mut session = Session { output, hooks, connect, ca, client: None };
        let result = self.command.run(&mut session).await;
        // Print all output before the error.
        let flushed = session.output.flush();
        session.close().await;
        result.and(flushed)
    }
}

impl Commands {
    /// Runs the command. The future is boxed, because it is as large as that of the largest
    /// command.
    fn run(self, session: &mut Session) -> Pin<Box<dyn Future<Output = Result<()>> + '_>> {
        Box::pin(self.run_unboxed(session))
    }

    async fn run_unboxed(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Demo => demo::run(session).await,
            Self::Dev(args) => args.run(session).await,
            Self::Serve(args) => args.run(session).await,
            Self::Plan(args) => args.run(session).await,
            Self::Apply(args) => args.run(session).await,
            Self::Export(args) => args.run(session).await,
            Self::Status => status::run(session).await,
            Self::Top => top::run(session).await,
            Self::Console => console::run(session),
            Self::Backup(args) => args.run(session).await,
            Self::Erase(args) => args.run(session).await,
            Self::Release(args) => args.run(session).await,
            Self::Clean => clean::run(session).await,
            Self::Audit(args) => args.run(session).await,
            Self::Secrets(command) => command.run(session).await,
            Self::Restore(args) => args.run(session).await,
            Self::Clock(command) => command.run(session).await,
            Self::Cluster(command) => command.run(session).await,
            Self::Topic(command) => command.run(session).await,
            Self::Produce(args) => args.run(session).await,
            Self::Consume(args) => args.run(session).await,
            Self::Schedule(command) => command.run(session).await,
            Self::Cron(command) => command.run(session).await,
            Self::Group(command) => command.run(session).await,
            Self::Queue(command) => command.run(session).await,
            Self::Binding(command) => command.run(session).await,
            Self::Token(command) => command.run(session).await,
            Self::Module(command) => command.run(session).await,
            Self::Webhook(command) => command.run(session).await,
            Self::Dlq(command) => command.run(session).await,
            Self::Trace(args) => args.run(session).await,
            Self::Timeline(args) => args.run(session).await,
            Self::Replay(args) => args.run(session).await,
            Self::Inspect(command) => command.run(session).await,
            Self::Bench(command) => command.run(session).await,
            Self::Completions(args) => args.run(session),
        }
    }
}

/// Parses a command line. No flag is a digit, so negative numbers are always values.
fn parse(args: impl IntoIterator<Item: Into<OsString> + Clone>) -> Result<Cli, clap::Error> {
    Cli::from_arg_matches(&command().try_get_matches_from(args)?)
}

/// Suggests how to pass a value that clap mistook for a flag. Clap's own tip shows only the first
/// letter of the value and does not cover option values.
fn hyphen_tip(error: &clap::Error, args: &[OsString]) -> Option<String> {
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    let is_similar = error.get(ContextKind::SuggestedArg).is_some();
    if error.kind() != ErrorKind::UnknownArgument || !flag.starts_with('-') || is_similar {
        return None;
    }

    let begins_with_flag =
        |word: &OsString| word.to_str().is_some_and(|word| word.starts_with(&flag));
    let index = args.iter().position(begins_with_flag)?;
    let previous = args[index.checked_sub(1)?].to_str()?;
    let value = args[index].to_str()?;
    let following = &args[index + 1..];

    // Suggest only a form with which the command line parses.
    let joined = format!("{previous}={value}");
    let as_option_value = [&args[..index - 1], &[OsString::from(&joined)], following].concat();
    if previous.starts_with("--") && parse(as_option_value).is_ok() {
        return Some(format!("; if it is the value of {previous}, write {joined}"));
    }
    let as_positional = [&args[..index], following, &["--".into(), value.into()]].concat();
    if parse(as_positional).is_ok() {
        return Some(format!("; if it is a value, end the command with -- {value}"));
    }
    None
}

/// Joins clap's error and suggestions into one line.
fn on_one_line(text: &str) -> String {
    let text = text.strip_prefix("error: ").unwrap_or(text);
    let message = text.split("Usage:").next().unwrap_or(text);
    let lines: Vec<&str> = message
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with("For more information"))
        .filter(|line| !line.starts_with("tip: to pass"))
        .map(|line| line.strip_prefix("tip: ").unwrap_or(line))
        .collect();
    lines.join("; ").replace(":; ", ": ")
}

/// Returns the subcommands among `args` without their arguments, such as `logmill topic create`.
fn command_path(args: &[OsString]) -> String {
    let mut path = String::from("logmill");
    let mut current = Cli::command();
    for word in args.iter().skip(1).filter_map(|word| word.to_str()) {
        let Some(subcommand) = current.find_subcommand(word).cloned() else { continue };
        path = format!("{path} {word}");
        current = subcommand;
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Cli, Failure> {
        Cli::read(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn a_repair_rejects_the_flags_of_other_replays_and_they_reject_its_flags() {
        let is_valid = |flags: &str| read(&format!("logmill replay m --from 0 {flags}")).is_ok();
        for flag in ["--topic t", "--partition 0", "--version 1", "--compare 1", "--shadow"] {
            assert!(is_valid(flag) && !is_valid(&format!("--apply {flag}")), "{flag}");
            assert!(!is_valid(&format!("--accept new-failures {flag}")), "{flag}");
        }
        for flag in ["--accept new-failures", "--accept missed-outputs,unread-state", "--yes"] {
            assert!(!is_valid(flag) && is_valid(&format!("--apply {flag}")), "{flag}");
        }
        assert!(is_valid("--dry-run") && is_valid("--apply --dry-run"));
        assert!(!is_valid("--dry-run --shadow") && !is_valid("--apply --dry-run --yes"));
    }

    #[test]
    fn the_command_table_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_has_an_example() {
        fn check(command: &Command) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.starts_with("Example"), "{}", command.get_name());
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
    }

    #[test]
    fn a_usage_error_is_one_line_that_names_the_help() {
        for (line, says) in [
            ("logmill topic create t --partition 3", "unexpected argument '--partition' found"),
            ("logmill topic create t --partition 3", "see `logmill topic create --help`"),
            ("logmill topic frobnicate", "unrecognized subcommand 'frobnicate'"),
            ("logmill consume", "required arguments were not provided: <TOPIC>"),
            ("logmill consume a/b", "invalid topic name \"a/b\""),
            ("logmill module new x --world cat", "use consumer, stream, router or filter"),
            ("logmill module new x --world cat", "see `logmill module new --help`"),
            ("logmill consume t --partitions 3", "a similar argument exists: '--partition'"),
            ("logmill topic create t --partitions -1", "invalid value '-1' for '--partitions <N>'"),
            ("logmill consume t -5", "unexpected argument '-5' found; see"),
            ("logmill topic create t --retention-time -1d", "invalid duration \"-1d\""),
            ("logmill consume t --from -15", "invalid position \"-15\"; use earliest, latest,"),
        ] {
            let Err(Failure::Usage(text)) = read(line) else {
                panic!("{line} is wrong usage");
            };
            assert!(text.contains(says) && !text.contains('\n'), "{line}: {text}");
        }
    }

    #[test]
    fn a_value_may_begin_with_a_hyphen_or_the_error_says_how() {
        for line in [
            "logmill produce t -5",
            "logmill produce t -3.5 --key -1001234567890",
            "logmill produce t v --key -a --header -h=-1 --idempotency-key --b",
            "logmill module state m get -5",
            "logmill module deploy m.wasm --config offset=-5 --config -x=1",
        ] {
            assert!(read(line).is_ok(), "{line}");
        }
        for (line, tip) in [
            ("logmill produce t -abc --key k", "; if it is a value, end the command with -- -abc;"),
            ("logmill module state m get -k", "; if it is a value, end the command with -- -k;"),
            ("logmill produce t --file -x", "; if it is the value of --file, write --file=-x;"),
            ("logmill backup -x", "; if it is a value, end the command with -- -x;"),
        ] {
            let Err(Failure::Usage(text)) = read(line) else {
                panic!("{line} is wrong usage");
            };
            assert!(text.contains(tip), "{line}: {text}");
        }
    }

    #[test]
    fn flags_that_are_not_built_yet_do_not_exist() {
        let line = "logmill module deploy m m.wasm --on t --instance fresh";
        assert!(matches!(read(line), Err(Failure::Usage(_))), "{line}");
    }
}
