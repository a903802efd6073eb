//! The reference of the server configuration, from its schema and the flags of `logmill serve`.

use clap::{Arg, Command};
use logmill_server::{Config, Settings};

use super::markdown::{Page, link};
use super::schema::{self, Key};

const INTRODUCTION: &str = r#"
# Server configuration

[`logmill serve`](cli.md#logmill-serve) takes each setting from the first of these sources that has it:

1. A flag, such as `--network-memory 1GiB`.
2. An environment variable, such as `LOGMILL_NETWORK_MEMORY=1GiB`.
3. The TOML file that `--config` names.
4. The default.

```toml
data = "/var/lib/logmill"
kafka = "off"
network_memory = "1GiB"
```

The broker does not start if a value is invalid, or if a key or a `LOGMILL_` variable is unknown. Changing a setting
requires a restart. Relative paths are resolved against the working directory. Durations and sizes are written as on the
[command line](cli.md), and in the file as strings, such as `"36h"` or `"64MiB"`. A size may also be a number of bytes.

For advice on choosing values, see [running in production](../operations/production.md) and
[sizing](../operations/sizing.md). The [glossary](glossary.md) defines the terms.
"#;

#[test]
fn the_configuration_reference_is_up_to_date() {
    let serve = serve();
    let keys = keys();
    let mut page = Page::new("`Config` in logmill-server and the flags of `serve`", INTRODUCTION);
    page.add("## Settings");
    page.table(
        ["Key", "Type", "Default"],
        keys.iter().map(|key| [link(&key.name), key.kind.clone(), default_text(key)]),
    );
    for key in &keys {
        page.add(format!("### `{}`", key.name));
        page.add(&key.description);
        page.lines([
            format!("- Type: {}", key.kind),
            format!("- Default: {}", default_text(key)),
            format!("- Environment variable: `{}`", variable(key)),
            format!("- Flag: `{}`", flag(&serve, key)),
        ]);
    }
    page.check("configuration.md");
}

#[test]
fn the_help_of_each_flag_states_the_actual_default() {
    let serve = serve();
    for key in keys() {
        let help = flag(&serve, &key).get_help().unwrap().to_string();
        if let Some(default) = default(&key).filter(|default| default != "false") {
            let expected = format!("[default: {}]", default.trim_matches('"'));
            assert!(help.ends_with(&expected), "{}: no {expected} in {help:?}", key.name);
        }
    }
}

#[test]
fn the_documented_variables_and_defaults_are_accepted() {
    let variables = keys().into_iter().map(|key| {
        let value = if key.name == "data" { Some("d".to_owned()) } else { default(&key) };
        Some((variable(&key), value?.trim_matches('"').to_owned()))
    });
    let settings = Settings::load(None, variables.flatten(), &serde_json::json!({})).unwrap();
    assert_eq!(*settings, Config::new("d".into()));
}

fn keys() -> Vec<Key> {
    let mut tables = schema::tables(&Config::json_schema());
    assert_eq!(tables.len(), 1, "variables and flags cannot set nested keys");
    tables.remove(0).keys
}

fn serve() -> Command {
    let mut root = logmill_cli::command();
    root.build();
    root.find_subcommand("serve").unwrap().clone()
}

fn flag<'a>(serve: &'a Command, key: &Key) -> &'a Arg {
    let long = key.name.replace('_', "-");
    let flag = serve.get_arguments().find(|arg| arg.get_long() == Some(long.as_str()));
    flag.unwrap_or_else(|| panic!("serve has no --{long}"))
}

fn variable(key: &Key) -> String {
    format!("LOGMILL_{}", key.name.to_uppercase())
}

/// The default in TOML, with sizes as people write them: `"64MiB"` instead of `"64.0 MiB"`.
fn default(key: &Key) -> Option<String> {
    let default = key.default.as_ref()?;
    Some(if key.kind == "size" { default.replace(".0 ", "") } else { default.clone() })
}

fn default_text(key: &Key) -> String {
    match default(key) {
        Some(default) => format!("`{default}`"),
        None if key.is_required => "none (required)".to_owned(),
        None => "unset".to_owned(),
    }
}
