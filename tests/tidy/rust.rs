//! Checks of a single Rust file.

use logmill_service::metrics::catalog;
use proc_macro2::{Span, TokenStream, TokenTree};
use syn::spanned::Spanned as _;
use syn::visit::Visit;

use super::repository::TextFile;

/// Where `println!` is allowed: the module for the CLI's output, build scripts, and example clients.
const PRINTS_ALLOWED: [&str; 4] =
    ["broker/cli/src/output.rs", "broker/cli/build.rs", "tests/build.rs", "examples/clients/"];

/// Paths and calls that are missing on macOS, or behave differently there.
const LINUX_ONLY: [&str; 11] = [
    "\"/proc/",
    "\"/sys/",
    "target_os = \"linux\"",
    "os::linux",
    "rustix::thread",
    "Boottime",
    "Resource::As",
    "death_signal(",
    "fadvise(",
    "fallocate(",
    "nice(",
];

pub(crate) fn header(file: &TextFile) -> Vec<String> {
    let first = file.text.lines().find(|line| !line.trim().is_empty());
    if first.is_some_and(|line| line.starts_with("//! ")) {
        return Vec::new();
    }
    vec![format!("{}: does not begin with `//!` and its purpose", file.path)]
}

/// The first line of the file's tests, from 1.
fn first_test_line(text: &str) -> Option<usize> {
    let lines: Vec<&str> = text.lines().collect();
    let is_test_module =
        |pair: &[&str]| pair[0] == "#[cfg(test)]" && pair[1].trim_start().starts_with("mod ");
    lines.windows(2).position(is_test_module).map(|index| index + 1)
}

/// A file's text without its tests.
pub(crate) fn production(text: &str) -> &str {
    match first_test_line(text) {
        Some(_) => text.split("#[cfg(test)]\nmod ").next().unwrap_or(text),
        None => text,
    }
}

/// Finds tests that return early, or that are ignored without naming the tool they need.
pub(crate) fn silent_skips(file: &TextFile) -> Vec<String> {
    let has = |word| file.text.contains(word);
    if !has("test") || !(has("return") || has("ignore") || has(LONG_TEST_PREFIX)) {
        return Vec::new();
    }
    let parsed = match syn::parse_file(&file.text) {
        Ok(parsed) => parsed,
        Err(error) => return vec![format!("{}: does not parse: {error}", file.path)],
    };
    let mut skips = Skips { path: &file.path, in_test: false, violations: Vec::new() };
    skips.visit_file(&parsed);
    skips.violations
}

/// `.ci/run` selects long tests by this part of their names, because Cargo cannot select by the reason
/// for which a test is ignored.
const LONG_TEST_PREFIX: &str = "long_running_";

/// Returns the reason in an attribute `#[ignore = "REASON"]`.
fn ignore_reason(attribute: &syn::Attribute) -> Option<String> {
    if !attribute.path().is_ident("ignore") {
        return None;
    }
    match &attribute.meta.require_name_value().ok()?.value {
        syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Str(reason), .. }) => Some(reason.value()),
        _ => None,
    }
}

fn is_long(ignore_reason: &str) -> bool {
    ignore_reason == "long" || ignore_reason.starts_with("long; needs ")
}

struct Skips<'a> {
    path: &'a str,
    in_test: bool,
    violations: Vec<String>,
}

impl Skips<'_> {
    fn report(&mut self, span: Span, problem: &str) {
        let line = span.start().line;
        self.violations.push(format!("{}:{line}: {problem}; see tests/README.md", self.path));
    }
}

impl<'ast> Visit<'ast> for Skips<'_> {
    fn visit_item_fn(&mut self, function: &'ast syn::ItemFn) {
        let mut names = function.attrs.iter().filter_map(|attr| attr.path().segments.last());
        let outer = std::mem::replace(&mut self.in_test, names.any(|name| name.ident == "test"));
        let is_marked_long = function
            .attrs
            .iter()
            .any(|attribute| ignore_reason(attribute).is_some_and(|reason| is_long(&reason)));
        if is_marked_long != function.sig.ident.to_string().contains(LONG_TEST_PREFIX) {
            let problem =
                "a long test needs both `#[ignore = \"long\"]` and the prefix `long_running_`";
            self.report(function.sig.ident.span(), problem);
        }
        syn::visit::visit_item_fn(self, function);
        self.in_test = outer;
    }

    fn visit_attribute(&mut self, attribute: &'ast syn::Attribute) {
        if attribute.path().is_ident("ignore") || attribute.path().is_ident("cfg_attr") {
            let text = attribute.span().source_text().unwrap();
            let has_reason = ignore_reason(attribute)
                .is_some_and(|reason| reason.starts_with("needs ") || is_long(&reason));
            if text.contains("ignore") && !has_reason {
                self.report(
                    attribute.span(),
                    "an ignored test must be long, or name the tool that it needs",
                );
            }
        }
    }

    fn visit_expr(&mut self, expression: &'ast syn::Expr) {
        match expression {
            syn::Expr::Return(_) if self.in_test => {
                self.report(expression.span(), "a test must not return early");
            }
            // A `return` in these doesn't leave the test.
            syn::Expr::Async(_) | syn::Expr::Closure(_) => {}
            _ => syn::visit::visit_expr(self, expression),
        }
    }
}

pub(crate) fn prints(file: &TextFile) -> Vec<String> {
    if PRINTS_ALLOWED.iter().any(|allowed| file.path.starts_with(allowed)) {
        return Vec::new();
    }
    let mut violations = Vec::new();
    each_pair(tokens(&file.text), &mut |first, second| {
        if let (TokenTree::Ident(name), TokenTree::Punct(bang)) = (first, second)
            && (name == "println" || name == "print")
            && bang.as_char() == '!'
        {
            let line = name.span().start().line;
            violations.push(format!("{}:{line}: `{name}!` outside the CLI's output", file.path));
        }
    });
    violations
}

/// Finds metrics that are recorded under a name that the catalog lacks.
pub(crate) fn unlisted_metrics(file: &TextFile) -> Vec<String> {
    let mut violations = Vec::new();
    for call in ["counter!(", "gauge!(", "histogram!("] {
        let arguments = file.text.split(call).skip(1);
        let names =
            arguments.filter_map(|rest| rest.trim_start().strip_prefix('"')?.split_once('"'));
        for (name, _) in names.filter(|(name, _)| !file.is_tidy() && catalog::find(name).is_none())
        {
            violations.push(format!("{}: add {name} to the catalog of metrics", file.path));
        }
    }
    violations
}

/// Finds Linux-specific production code outside the platform crate.
pub(crate) fn linux_calls(file: &TextFile) -> Vec<String> {
    let exempt = ["broker/core/platform/", "tests/"];
    if file.is_test() || exempt.iter().any(|dir| file.path.starts_with(dir)) {
        return Vec::new();
    }
    let code = production(&file.text);
    LINUX_ONLY
        .into_iter()
        .filter(|pattern| code.contains(pattern))
        .map(|pattern| format!("{}: `{pattern}` belongs in broker/core/platform", file.path))
        .collect()
}

/// Finds sleeps in test code.
pub(crate) fn find_sleeps(file: &TextFile) -> Vec<String> {
    // Benchmarks pace their load.
    if file.path.starts_with("tests/benches/") || !file.text.contains("sleep") {
        return Vec::new();
    }
    let tests_from = if file.is_test() || file.path.starts_with("tests/src/") {
        Some(1)
    } else {
        first_test_line(&file.text)
    };
    let mut violations = Vec::new();
    each_pair(tokens(&file.text), &mut |first, second| {
        let line = first.span().start().line;
        if let (TokenTree::Ident(name), TokenTree::Group(_)) = (first, second)
            && name.to_string().starts_with("sleep")
            && tests_from.is_some_and(|from| line >= from)
        {
            violations.push(format!(
                "{}:{line}: a test sleeps; wait for the event, with a deadline",
                file.path
            ));
        }
    });
    violations
}

fn tokens(text: &str) -> TokenStream {
    text.parse().unwrap_or_default()
}

/// Calls `visit` with each two adjacent tokens, at any depth.
fn each_pair(stream: TokenStream, visit: &mut dyn FnMut(&TokenTree, &TokenTree)) {
    let tokens: Vec<TokenTree> = stream.into_iter().collect();
    for pair in tokens.windows(2) {
        visit(&pair[0], &pair[1]);
    }
    for token in tokens {
        if let TokenTree::Group(group) = token {
            each_pair(group.stream(), visit);
        }
    }
}

#[test]
fn linux_calls_are_found_outside_the_platform_crate() {
    let text = "fn f() { read(\"/proc/stat\") }";
    for (path, violations) in
        [("sdk/client/src/a.rs", 1), ("broker/core/platform/src/a.rs", 0), ("tests/src/a.rs", 0)]
    {
        assert_eq!(linux_calls(&TextFile::new(path, text)).len(), violations, "{path}");
    }
}

#[test]
fn prints_and_sleeps_and_ignored_tests_are_found() {
    let count = |path, text: &str, check: fn(&TextFile) -> Vec<String>| {
        check(&TextFile::new(path, text)).len()
    };
    assert_eq!(count("a.rs", "fn f() { g(|| { println!(\"x\") }) }", prints), 1);
    assert_eq!(count("a.rs", "/// println!(\"x\")\nfn f() { writeln!(x) }", prints), 0);
    let sleep = "async fn f() { tokio::time::sleep(x).await }";
    assert_eq!(count("tests/e2e/a.rs", sleep, find_sleeps), 1);
    assert_eq!(count("a.rs", sleep, find_sleeps), 0);
    let inline = format!("fn g() {{}}\n#[cfg(test)]\nmod tests {{ {sleep} }}");
    assert_eq!(count("a.rs", &inline, find_sleeps), 1);
    for (test, violations) in [
        ("#[test] #[ignore = \"flaky\"] fn f() {}", 1),
        ("#[test] #[ignore] fn f() {}", 1),
        ("#[test] #[ignore = \"long\"] fn f() {}", 1),
        ("#[test] fn long_running_f() {}", 1),
        ("#[test] #[ignore = \"needs kcat\"] fn long_running_f() {}", 1),
        ("#[test] #[ignore = \"long; needs kcat\"] fn long_running_f() {}", 0),
        ("#[test] #[cfg_attr(all(), ignore)] fn f() {}", 1),
        ("#[tokio::test] async fn f() { let Some(x) = tool() else { return }; }", 1),
        ("#[test] #[ignore = \"needs kcat\"] fn f() { g(|| return); }", 0),
    ] {
        assert_eq!(count("a.rs", test, silent_skips), violations, "{test}");
    }
}
