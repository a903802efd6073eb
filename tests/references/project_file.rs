//! The reference and the JSON Schema of `logmill.toml`.

use logmill_build::project::json_schema;
use logmill_tests::generated;

use super::markdown::{Page, link};
use super::schema::{self, Key};

const INTRODUCTION: &str = r#"
# Project file

`logmill.toml` declares the [modules](glossary.md#module) of a [project](glossary.md#project) and the
[resources](glossary.md#resource) that they need on a broker. This page lists its keys. The guides describe how to
[write modules](../guides/modules.md) and how to [plan and apply a project](../guides/apply.md).

```toml
project = "shop"

[[topic]]
name = "orders"
partitions = 4

[[queue]]
name = "mails"
on = ["orders"]

[env.prod.topic.orders]
partitions = "${ORDER_PARTITIONS:-16}"
```

Most keys are the flags of the matching [command](cli.md), with underscores for hyphens, and take their values in the
same notation. An unknown key is an error. A key for consumers also applies to stream modules.

- `[env.NAME.KIND.RESOURCE]` overrides keys of a resource when `--env NAME` selects that environment. Tables are merged
  by key, and arrays are replaced.
- `${VARIABLE}` in a string is replaced with the value of that environment variable, and `${VARIABLE:-default}` has a
  fallback. An unset variable without a fallback is an error. A number or boolean can be written as such a string. `$${`
  is a literal `${`. In `build`, the shell expands variables instead.

For completion and validation in an editor, save the [JSON Schema](logmill.schema.json) next to the file. Editors that
use Taplo or Tombi find it if the first line is `#:schema ./logmill.schema.json`.
"#;

#[test]
fn the_project_file_reference_is_up_to_date() {
    let tables = schema::tables(&json_schema());
    let mut page = Page::new("the project file's types in logmill-build", INTRODUCTION);
    page.add("## Tables");
    page.lines(tables.iter().skip(1).map(|table| format!("- {}", link(&table.header))));
    for table in &tables {
        if table.header.is_empty() {
            page.add("## Top-level keys");
        } else {
            page.add(format!("## `{}`", table.header));
            page.add(&table.description);
        }
        page.table(["Key", "Type", "Description"], table.keys.iter().map(row));
    }
    page.check("project-file.md");
}

#[test]
fn the_project_file_schema_is_up_to_date() {
    let text = serde_json::to_string_pretty(&json_schema()).unwrap();
    generated::check("broker/docs/reference/logmill.schema.json", &format!("{text}\n"));
}

fn row(key: &Key) -> [String; 3] {
    let note = match &key.default {
        Some(default) => format!("Default: `{default}`."),
        None if key.is_required => "Required.".to_owned(),
        None => String::new(),
    };
    [format!("`{}`", key.name), key.kind.clone(), format!("{} {note}", key.description)]
}
