//! Renders the `OpenAPI` document as a page of the book.

use serde_json::Value;

use super::{Operation, items, members, operations, text};

const PREFACE: &str = "\
    <!-- Generated from the OpenAPI document by tests/e2e/openapi.rs. Do not edit. -->\n\n\
    This page is generated from the [OpenAPI 3.1 document](openapi.json), which every broker serves \
    at `/openapi.json`. See also the [guide](../protocols/http.md), the [error codes](errors.md), the \
    [SQS API](../protocols/sqs.md) and the [glossary](glossary.md).";

/// The blocks of a page, such as headings, paragraphs and tables.
#[derive(Default)]
struct Page(Vec<String>);

pub(super) fn render(document: &Value) -> String {
    let mut page = Page::default();
    page.add("# HTTP API");
    page.add(PREFACE);
    page.add(text(&document["info"]["description"]));
    let operations = operations(document);
    let tags = items(&document["tags"]);
    let index = tags.iter().flat_map(|tag| tagged(&operations, tag)).map(|operation| {
        let summary = text(&operation.details["summary"]);
        [link(summary), format!("`{} {}`", operation.method, operation.path)]
    });
    page.table(["Operation", "Request"], index);
    for tag in tags {
        page.add(format!("## {}", text(&tag["name"])));
        page.add(text(&tag["description"]));
        for operation in tagged(&operations, tag) {
            page.operation(operation);
        }
    }
    page.add("## Authentication");
    let schemes = members(&document["components"]["securitySchemes"]);
    let schemes = schemes.map(|(name, scheme)| [format!("`{name}`"), description(scheme)]);
    page.table(["Scheme", "Description"], schemes);
    page.add("## Schemas");
    for (name, schema) in members(&document["components"]["schemas"]) {
        page.schema(name, schema);
    }
    format!("{}\n", page.0.join("\n\n"))
}

/// The operations with a tag, those with shorter paths first.
fn tagged<'a>(operations: &'a [Operation<'a>], tag: &Value) -> Vec<&'a Operation<'a>> {
    let mut found: Vec<_> =
        operations.iter().filter(|operation| operation.details["tags"][0] == tag["name"]).collect();
    found.sort_by_key(|operation| operation.path.matches('/').count());
    found
}

impl Page {
    fn add(&mut self, block: impl Into<String>) {
        let block: String = block.into();
        if !block.is_empty() {
            self.0.push(block);
        }
    }

    /// Adds a table, unless it has no rows.
    fn table<const N: usize>(&mut self, head: [&str; N], rows: impl Iterator<Item = [String; N]>) {
        let cell =
            |cell: String| cell.replace('|', "\\|").replace("\n\n", "<br>").replace('\n', " ");
        let rows: Vec<String> =
            rows.map(|row| format!("| {} |", row.map(cell).join(" | "))).collect();
        if !rows.is_empty() {
            self.add(format!(
                "| {} |\n|{}\n{}",
                head.join(" | "),
                "---|".repeat(N),
                rows.join("\n")
            ));
        }
    }

    fn operation(&mut self, operation: &Operation<'_>) {
        let details = operation.details;
        self.add(format!("### {}", text(&details["summary"])));
        self.add(format!("`{} {}`", operation.method, operation.path));
        self.add(description(details));
        let schemes = items(&details["security"]).iter().map(|requirement| {
            members(requirement)
                .next()
                .map_or_else(|| "none".to_owned(), |(name, _)| format!("`{name}`"))
        });
        self.add(format!(
            "{}: {}.",
            link("Authentication"),
            schemes.collect::<Vec<_>>().join(" or ")
        ));
        let parameters = items(&details["parameters"]).iter().map(|parameter| {
            let example = &parameter["example"];
            [
                format!("`{}`", text(&parameter["name"])),
                text(&parameter["in"]).to_owned(),
                type_name(&parameter["schema"]),
                format!("{}{}", description(parameter), constraints(&parameter["schema"])),
                code(example.get(0).unwrap_or(example)),
            ]
        });
        self.table(["Parameter", "In", "Type", "Description", "Example"], parameters);

        let body = &details["requestBody"];
        self.add(description(body));
        let kinds = members(&body["content"])
            .map(|(kind, content)| [format!("`{kind}`"), type_name(&content["schema"])]);
        self.table(["Media type", "Request body"], kinds);
        self.examples("request", body);

        let responses = members(&details["responses"]);
        let responses = responses.map(|(status, response)| response_row(status, response));
        self.table(["Status", "Description", "Body"], responses);
        self.examples("response", &details["responses"]["200"]);
    }

    fn examples(&mut self, what: &str, body: &Value) {
        for (kind, content) in members(&body["content"]) {
            let (language, example) = match &content["example"] {
                Value::Null => continue,
                Value::String(example) => ("text", example.trim_end().to_owned()),
                Value::Array(lines) if kind == "application/x-ndjson" => {
                    ("json", json_lines(lines))
                }
                example => ("json", example.to_string()),
            };
            self.add(format!("Example {what} (`{kind}`):\n\n```{language}\n{example}\n```"));
        }
    }

    fn schema(&mut self, name: &str, schema: &Value) {
        self.add(format!("### {name}"));
        self.add(description(schema));
        let parts = match items(&schema["allOf"]) {
            [] => std::slice::from_ref(schema),
            parts => parts,
        };
        for part in parts {
            if part["properties"].is_null() {
                self.add(format!("Type: {}.{}", type_name(part), constraints(part)));
            }
            let fields = members(&part["properties"]).map(|(name, field)| {
                let is_required = items(&part["required"]).iter().any(|other| text(other) == name);
                [
                    format!("`{name}`"),
                    type_name(field),
                    (if is_required { "yes" } else { "no" }).to_owned(),
                    format!("{}{}", description(field), constraints(field)),
                ]
            });
            self.table(["Field", "Type", "Required", "Description"], fields);
        }
        if schema["additionalProperties"] == false {
            self.add("Other fields are rejected.");
        }
        if let Some(examples) = schema["examples"].as_array() {
            self.add(format!("```json\n{}\n```", json_lines(examples)));
        }
    }
}

fn response_row(status: &str, response: &Value) -> [String; 3] {
    let mut paragraphs = vec![description(response)];
    for (name, header) in members(&response["headers"]) {
        paragraphs.push(format!("Header `{name}`: {}", description(header)));
    }
    let bodies: Vec<String> = members(&response["content"])
        .map(|(kind, content)| format!("`{kind}`: {}", type_name(&content["schema"])))
        .collect();
    [status.to_owned(), paragraphs.join("\n\n"), bodies.join("\n\n")]
}

fn type_name(schema: &Value) -> String {
    let list = |schemas: &[Value]| schemas.iter().map(type_name).collect::<Vec<_>>();
    if let Some((_, name)) = text(&schema["$ref"]).rsplit_once('/') {
        return link(name);
    }
    if let Some(choices) = schema["oneOf"].as_array() {
        return list(choices).join(" or ");
    }
    if let Some(tuple) = schema["prefixItems"].as_array() {
        return format!("array of ({})", list(tuple).join(", "));
    }
    let fields: Vec<String> = members(&schema["properties"])
        .map(|(name, field)| format!("`{name}` ({})", type_name(field)))
        .collect();
    match &schema["type"] {
        _ if !fields.is_empty() => format!("object with {}", fields.join(", ")),
        Value::String(kind) if kind == "array" => {
            format!("array of {}", type_name(&schema["items"]))
        }
        Value::String(kind) => kind.clone(),
        Value::Array(kinds) => kinds.iter().map(text).collect::<Vec<_>>().join(" or "),
        _ => "any".to_owned(),
    }
}

/// Sentences on the limits and the default of a value, each with a leading space.
fn constraints(schema: &Value) -> String {
    let labels = [
        ("enum", "One of"),
        ("pattern", "Pattern"),
        ("minimum", "Minimum"),
        ("maximum", "Maximum"),
        ("maxLength", "Maximum length"),
        ("default", "Default"),
    ];
    let sentences = labels.into_iter().filter_map(|(keyword, label)| {
        // No number of this API is negative.
        let value = schema.get(keyword).filter(|value| value.as_f64() != Some(0.0))?;
        Some(format!(" {label}: {}.", code(value)))
    });
    sentences.collect()
}

fn description(value: &Value) -> String {
    text(&value["description"]).to_owned()
}

fn code(value: &Value) -> String {
    value.as_str().map_or_else(|| format!("`{value}`"), |text| format!("`{text}`"))
}

fn json_lines(values: &[Value]) -> String {
    values.iter().map(Value::to_string).collect::<Vec<_>>().join("\n")
}

/// A link to a heading of the page.
fn link(heading: &str) -> String {
    format!("[{heading}](#{})", heading.to_lowercase().replace(' ', "-"))
}
