//! Reads a component's sections once, without compiling it, to find its exports and imports, and to
//! check whether compiling it would take too much work.
//!
//! A small file can expand to a lot of work: nested instantiation can double the size at each
//! level, and a function can declare 50,000 locals in four bytes. Wasmtime limits neither, so they
//! are counted here first. The *expanded size* of a component is the number of instances and
//! adapter functions that instantiating it creates, including those of nested components.

use wasmparser::{
    ComponentAlias, ComponentExternalKind, ComponentInstance, ComponentOuterAliasKind,
    ComponentTypeRef, Encoding, FunctionBody, Instance, Parser, Payload,
};

use crate::Error;

/// The size of the magic number and the version with which a WebAssembly file begins.
const PREAMBLE_BYTES: usize = 8;
/// The name of the custom section that holds the source code of a module in an interpreted
/// language.
const SOURCE_SECTION: &str = "logmill:source";
/// The maximum size of a function body, in bytes. CPython's interpreter loop has a fifth of this.
const FUNCTION_BYTES_MAX: usize = 2 << 20;
/// The maximum number of functions in a component. CPython with its standard library has a
/// fifteenth of this.
const FUNCTIONS_MAX: u64 = 200_000;
/// The maximum number of local variables of all functions together. CPython has an eightieth of
/// this.
const LOCALS_MAX: u64 = 4_000_000;
/// The maximum expanded size of a component: its instances and lifted or lowered functions, with
/// all nested components instantiated.
const EXPANDED_MAX: u64 = 20_000;

/// The top-level exports and imports of a component, and its source section.
#[derive(Debug, Default)]
pub(crate) struct Surface {
    /// The names of the component's exports.
    pub exports: Vec<String>,
    pub imports: Vec<Import>,
    pub source: Option<SourceSection>,
}

/// The location of the custom section with a module's source code, which must be the component's
/// last section.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SourceSection {
    /// The file position of the section's header. The bytes before it are a valid component too.
    pub start: usize,
    /// The file position of the source code, which extends to the end of the file.
    pub content: usize,
}

/// An import of a component.
#[derive(Debug)]
pub(crate) struct Import {
    pub name: String,
    /// Whether the import is an interface. No other kind of import is allowed.
    pub is_interface: bool,
}

/// Reads the top-level exports and imports of the component in `bytes`, and checks its complexity.
/// The bytes must begin with WebAssembly's magic number.
///
/// # Errors
/// [`Error::CoreModule`], [`Error::TooComplex`], or [`Error::Invalid`] if the sections are
/// malformed.
pub(crate) fn inspect(bytes: &[u8]) -> Result<Surface, Error> {
    let mut walk = Walk::default();
    // The position at which the next top-level section begins.
    let mut start = PREAMBLE_BYTES;
    for payload in Parser::new(0).parse_all(bytes) {
        let payload = payload.map_err(invalid)?;
        let is_top_level = walk.levels.len() == 1;
        if is_top_level && let Some((_, content)) = payload.as_section() {
            if let Payload::CustomSection(section) = &payload
                && section.name() == SOURCE_SECTION
            {
                if content.end != bytes.len() {
                    return Err(Error::Invalid(format!(
                        "{SOURCE_SECTION} must be the last section"
                    )));
                }
                walk.surface.source = Some(SourceSection { start, content: section.data_offset() });
            }
            start = content.end;
        }
        walk.step(payload)?;
    }
    Ok(walk.surface)
}

fn invalid(error: wasmparser::BinaryReaderError) -> Error {
    Error::Invalid(error.to_string())
}

fn too_complex(what: impl Into<String>) -> Error {
    Error::TooComplex { what: what.into() }
}

/// A component or core module whose sections are being read. Components can be nested.
#[derive(Default)]
struct Level {
    is_component: bool,
    /// The expanded size of this component so far, including the nested components that it
    /// instantiates.
    expanded: u64,
    /// The expanded size of each component that this one defines or aliases, by component index.
    components: Vec<u64>,
}

/// The state of the pass over a component's sections.
#[derive(Default)]
struct Walk {
    /// The components and modules that enclose the current section, outermost first.
    levels: Vec<Level>,
    surface: Surface,
    /// The number of functions so far.
    functions: u64,
    /// The number of local variables in all functions so far.
    locals: u64,
}

impl Walk {
    /// Processes the next item from the parser: counts it against the limits, and records top-level
    /// imports and exports.
    fn step(&mut self, payload: Payload<'_>) -> Result<(), Error> {
        match payload {
            Payload::Version { encoding, .. } => self.enter(encoding),
            Payload::End(_) => self.leave(),
            Payload::CodeSectionEntry(body) => self.function(&body),
            Payload::InstanceSection(section) => {
                section.into_iter().try_for_each(|instance| match instance.map_err(invalid)? {
                    Instance::Instantiate { .. } => self.expand(1),
                    Instance::FromExports(_) => Ok(()),
                })
            }
            Payload::ComponentCanonicalSection(section) => self.expand(u64::from(section.count())),
            Payload::ComponentInstanceSection(section) => {
                section.into_iter().try_for_each(|instance| match instance.map_err(invalid)? {
                    ComponentInstance::Instantiate { component_index, .. } => {
                        let inside = self.component(0, component_index)?;
                        self.expand(inside.saturating_add(1))
                    }
                    ComponentInstance::FromExports(_) => Ok(()),
                })
            }
            Payload::ComponentAliasSection(section) => {
                section.into_iter().try_for_each(|alias| self.alias(&alias.map_err(invalid)?))
            }
            Payload::ComponentImportSection(section) => {
                section.into_iter().try_for_each(|import| {
                    let import = import.map_err(invalid)?;
                    self.import(import.name.name, import.ty)
                })
            }
            Payload::ComponentExportSection(section) => {
                section.into_iter().try_for_each(|export| {
                    let export = export.map_err(invalid)?;
                    self.export(export.name.name, export.kind, export.index)
                })
            }
            _ => Ok(()),
        }
    }

    /// Begins a nested component or module. Fails if the outermost one is a core module.
    fn enter(&mut self, encoding: Encoding) -> Result<(), Error> {
        let is_component = encoding == Encoding::Component;
        if self.levels.is_empty() && !is_component {
            return Err(Error::CoreModule);
        }
        self.levels.push(Level { is_component, ..Level::default() });
        Ok(())
    }

    /// Ends the innermost component or module. A component becomes known to its parent under the
    /// next index.
    fn leave(&mut self) -> Result<(), Error> {
        let inside = self.levels.pop();
        if let (Some(inside), Some(level)) = (inside, self.levels.last_mut())
            && inside.is_component
        {
            level.components.push(inside.expanded);
        }
        Ok(())
    }

    /// Counts a function and its locals. Fails if a limit is exceeded.
    fn function(&mut self, body: &FunctionBody<'_>) -> Result<(), Error> {
        let bytes = body.range().len();
        if bytes > FUNCTION_BYTES_MAX {
            return Err(too_complex(format!(
                "a function of {bytes} bytes, at most {FUNCTION_BYTES_MAX} are allowed"
            )));
        }
        self.functions += 1;
        if self.functions > FUNCTIONS_MAX {
            return Err(too_complex(format!("more than {FUNCTIONS_MAX} functions")));
        }
        for locals in body.get_locals_reader().map_err(invalid)? {
            let (count, _type) = locals.map_err(invalid)?;
            self.locals += u64::from(count);
        }
        if self.locals > LOCALS_MAX {
            return Err(too_complex(format!("more than {LOCALS_MAX} local variables")));
        }
        Ok(())
    }

    /// Tracks an alias of a component. Rejects one that refers to an instance's export, since its
    /// size is unknown here.
    fn alias(&mut self, alias: &ComponentAlias<'_>) -> Result<(), Error> {
        match *alias {
            ComponentAlias::InstanceExport { kind: ComponentExternalKind::Component, .. } => {
                Err(too_complex("a component that is passed between instances"))
            }
            ComponentAlias::Outer { kind: ComponentOuterAliasKind::Component, count, index } => {
                let inside = self.component(count, index)?;
                self.add_component(inside);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Records a top-level import. Rejects a nested component that imports a component.
    fn import(&mut self, name: &str, ty: ComponentTypeRef) -> Result<(), Error> {
        if self.levels.len() == 1 {
            let is_interface = matches!(ty, ComponentTypeRef::Instance(_));
            self.surface.imports.push(Import { name: name.to_owned(), is_interface });
            Ok(())
        } else if let ComponentTypeRef::Component(_) = ty {
            // Its size depends on the caller, so it can't be counted here.
            Err(too_complex(format!("the component {name:?} that is passed as an argument")))
        } else {
            Ok(())
        }
    }

    /// Records a top-level export. At any level, exporting a component also gives it a new index.
    fn export(&mut self, name: &str, kind: ComponentExternalKind, index: u32) -> Result<(), Error> {
        if self.levels.len() == 1 {
            self.surface.exports.push(name.to_owned());
        }
        if kind == ComponentExternalKind::Component {
            let inside = self.component(0, index)?;
            self.add_component(inside);
        }
        Ok(())
    }

    /// The expanded size of the component with this `index`, in the enclosing component that is
    /// `outward` levels above the innermost one.
    fn component(&self, outward: u32, index: u32) -> Result<u64, Error> {
        let level = self.levels.iter().rev().nth(outward as usize);
        level
            .and_then(|level| level.components.get(index as usize))
            .copied()
            .ok_or_else(|| Error::Invalid(format!("there is no component {index}")))
    }

    /// Registers a component of this `expanded` size under the next index of the innermost level.
    fn add_component(&mut self, expanded: u64) {
        if let Some(level) = self.levels.last_mut() {
            level.components.push(expanded);
        }
    }

    /// Adds to the expanded size of the innermost component. Fails if it then exceeds
    /// [`EXPANDED_MAX`].
    fn expand(&mut self, by: u64) -> Result<(), Error> {
        let Some(level) = self.levels.last_mut() else { return Ok(()) };
        level.expanded = level.expanded.saturating_add(by);
        if level.expanded > EXPANDED_MAX {
            return Err(too_complex(format!(
                "it expands to more than {EXPANDED_MAX} instances and functions"
            )));
        }
        Ok(())
    }
}
