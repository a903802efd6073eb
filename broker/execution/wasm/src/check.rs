//! Checks whether bytes are a WebAssembly component that the broker can run, without compiling it.
//!
//! A *world* is a role in which a module can be used: consumer, router or filter. Each is an
//! interface of Logmill's WIT package that the component exports. The component's *surface* is its
//! top-level imports and exports.

use logmill_model::World;
use logmill_model::limits::MODULE_BYTES_MAX;

use crate::Error;
use crate::imports::Interface;
use crate::inspect::{SourceSection, Surface, inspect};

/// The exports and imports of a component.
pub(crate) struct Exports {
    /// The worlds that the component exports; never empty.
    pub worlds: Vec<World>,
    pub extensions: Extensions,
    /// The interfaces that the component imports, as `package:name/interface@version`.
    pub imports: Vec<String>,
    /// The location of the component's source code, if it is written in an interpreted language.
    pub source: Option<SourceSection>,
}

/// The optional interfaces that a consumer exports.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Extensions {
    /// Whether the consumer exports `timers`, which makes it a stream module.
    pub timers: bool,
    /// Whether the consumer exports a version of `batch-handler` that this broker implements, to
    /// handle many records in one call.
    pub batch: bool,
}

/// Lists the interfaces that a component imports, as `package:name/interface@version`, without
/// compiling it. The list is empty if the broker cannot run the component.
#[must_use]
pub fn list_imports(component: &[u8]) -> Vec<String> {
    check(component).map(|exports| exports.imports).unwrap_or_default()
}

/// Checks a component's size, complexity, imports and exports, and describes it. The validity of
/// its code and the types of its exports are checked later, when it is compiled.
///
/// # Errors
/// See [`Error`] for the reasons.
pub(crate) fn check(bytes: &[u8]) -> Result<Exports, Error> {
    if bytes.len() > MODULE_BYTES_MAX {
        return Err(Error::TooLarge { bytes: bytes.len() as u64 });
    }
    if !bytes.starts_with(b"\0asm") {
        return Err(Error::NotWasm { looks_like: looks_like(bytes) });
    }

    let surface = inspect(bytes)?;
    check_version(&surface)?;
    for import in &surface.imports {
        let granted = Interface::parse(&import.name).is_some_and(|name| name.is_granted());
        if !(granted && import.is_interface) {
            return Err(Error::NotGranted { import: import.name.clone() });
        }
    }

    let worlds = worlds(&surface)?;
    check_state(&surface, &worlds)?;
    let extensions = extensions(&surface, &worlds)?;
    let imports = surface.imports.into_iter().map(|import| import.name).collect();
    Ok(Exports { worlds, extensions, imports, source: surface.source })
}

/// Rejects a component that was built against another version of our WIT package.
fn check_version(surface: &Surface) -> Result<(), Error> {
    let imports = surface.imports.iter().map(|import| &import.name);
    for name in surface.exports.iter().chain(imports) {
        let Some(interface) = Interface::parse(name) else { continue };
        if interface.has_other_version() {
            return Err(if interface.is_prerelease() {
                Error::OutdatedVersion { interface: name.clone() }
            } else {
                Error::UnknownVersion { interface: name.clone() }
            });
        }
    }
    Ok(())
}

/// Finds the optional interfaces that a component exports. Fails if it has an interface without
/// another one that it depends on.
fn extensions(surface: &Surface, worlds: &[World]) -> Result<Extensions, Error> {
    let exports = || surface.exports.iter().filter_map(|export| Interface::parse(export));
    let imports = || surface.imports.iter().filter_map(|import| Interface::parse(&import.name));
    let consumer = worlds.contains(&World::Consumer);
    let timers = exports().any(|export| export.is("timers"));
    let keyed_state = imports().any(|import| import.is("keyed-state"));
    let batch = exports().any(|export| export.is_batch("batch-handler"));
    let source = imports().any(|import| import.is_batch("batch-source"));

    // Whether the rule is violated, what is present, what is missing, and the world that has it.
    let dependencies = [
        (timers && !consumer, "exports `timers`", "export `consumer`", "stream-module"),
        (batch && !consumer, "exports `batch-handler`", "export `consumer`", "consumer-module"),
        (keyed_state && !timers, "imports `keyed-state`", "export `timers`", "stream-module"),
        (batch && !source, "exports `batch-handler`", "import `batch-source`", "batch-calls"),
        (source && !batch, "imports `batch-source`", "export `batch-handler`", "batch-calls"),
    ];
    match dependencies.into_iter().find(|(is_violated, ..)| *is_violated) {
        Some((_, present, missing, world)) => Err(Error::Incomplete { present, missing, world }),
        None => Ok(Extensions { timers, batch }),
    }
}

/// Fails if a component imports an interface for state, but exports another world than the
/// consumer. A router runs before a record has a position, and a filter serves many subscribers at
/// once, so neither can have state.
fn check_state(surface: &Surface, worlds: &[World]) -> Result<(), Error> {
    let uses_state = |name: &str| Interface::parse(name).is_some_and(Interface::is_state);
    let import = surface.imports.iter().find(|import| uses_state(&import.name));
    let other = worlds.iter().find(|world| **world != World::Consumer);
    match (import, other) {
        (Some(import), Some(world)) => {
            Err(Error::OnlyForConsumers { import: import.name.clone(), world: *world })
        }
        _ => Ok(()),
    }
}

/// Returns the worlds that a component exports. Fails if there is none.
fn worlds(surface: &Surface) -> Result<Vec<World>, Error> {
    let exports = surface.exports.iter().filter_map(|export| Interface::parse(export));
    let worlds: Vec<_> = exports.filter_map(Interface::world).collect();
    if worlds.is_empty() {
        return Err(Error::NoKnownExport { exported: format_names(&surface.exports) });
    }
    Ok(worlds)
}

/// Formats a list of names for an error message: the first five, or "nothing".
fn format_names(names: &[String]) -> String {
    const SHOWN: usize = 5;
    match names {
        [] => "nothing".to_owned(),
        _ if names.len() > SHOWN => {
            format!("{} and {} more", names[..SHOWN].join(", "), names.len() - SHOWN)
        }
        _ => names.join(", "),
    }
}

/// Guesses what a file that is not WebAssembly contains, for an error message.
fn looks_like(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "the file is empty".to_owned();
    }
    const TEXT_FORM: &str = "WebAssembly in its text form, which needs to be assembled";
    let known: [(&[u8], &str); 7] = [
        (b"\x7fELF", "a native program for Linux"),
        (b"\xcf\xfa\xed\xfe", "a native program for macOS"),
        (b"MZ", "a native program for Windows"),
        (b"PK\x03\x04", "a zip archive"),
        (b"\x1f\x8b", "gzip-compressed data"),
        (b"(component", TEXT_FORM),
        (b"(module", TEXT_FORM),
    ];
    if let Some((_, what)) = known.iter().find(|(prefix, _)| bytes.starts_with(prefix)) {
        return format!("it looks like {what}");
    }

    // The first bytes may end within a character, so up to three invalid ones are tolerated.
    let head = &bytes[..bytes.len().min(64)];
    let valid_prefix = std::str::from_utf8(head)
        .or_else(|error| std::str::from_utf8(&head[..error.valid_up_to()]));
    match valid_prefix {
        Ok(text) if text.len() + 3 >= head.len() && !text.contains('\0') => {
            let line: String = text.lines().next().unwrap_or_default().chars().take(30).collect();
            format!("it looks like text that begins with {line:?}")
        }
        _ => {
            let hex: Vec<_> = head.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
            format!("it begins with the bytes {}", hex.join(" "))
        }
    }
}
