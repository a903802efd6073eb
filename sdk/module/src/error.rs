//! The error type of modules.

use std::error::Error as StdError;
use std::fmt;
use std::panic::Location;

use crate::Verdict;

/// The broker reports a dead-letter verdict whose text has this prefix as the failure
/// `invalid-record`. The rest of the text is the failure's detail.
pub(crate) const INVALID_RECORD_PREFIX: &str = "invalid-record: ";

/// The result of a module's functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of a failed attempt or `init`. The broker gets its text and the line of your code
/// that created it, such as `nothing to read (src/lib.rs:12)`, for the module's log and the dead
/// letter. Formatting and comparisons use only the text.
///
/// `?` converts any [`std::error::Error`] or text. The text includes the causes of the error. Like
/// `anyhow::Error`, this type does not implement [`std::error::Error`] itself.
///
/// ```
/// use logmill_module::{Context, Error, Result};
///
/// fn number(text: &str) -> Result<u32> {
///     if text.is_empty() {
///         return Err("nothing to read".into());
///     }
///     Ok(text.parse()?)
/// }
///
/// assert_eq!(number("").unwrap_err().to_string(), "nothing to read");
/// assert_eq!(
///     number("x").context("the issue's number").unwrap_err().to_string(),
///     "the issue's number: invalid digit found in string"
/// );
/// ```
#[derive(Clone)]
pub struct Error {
    text: String,
    /// The innermost known line of the module's own code that created or converted the error.
    /// `None` if the error has only passed through the SDK or other dependencies.
    location: Option<&'static Location<'static>>,
    is_invalid_record: bool,
}

impl Error {
    /// Creates an error with this text.
    #[track_caller]
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), location: None, is_invalid_record: false }
            .or_at(Location::caller())
    }

    /// Creates the error for a malformed record, for which another attempt cannot succeed. Begin
    /// the text with the field, as in `cents: must not be negative`.
    ///
    /// If `handle` returns this error, also with added [`Context`], the record becomes a dead
    /// letter at once, with the reason `invalid-record`. From any other function, it is an ordinary
    /// error. The methods of [`Message`](crate::Message) that decode the value return such errors.
    ///
    /// ```
    /// use logmill_module::{Context, Error, Result};
    ///
    /// let checked: Result<()> = Err(Error::invalid_record("cents: must not be negative"));
    /// assert!(checked.context("refund").unwrap_err().is_invalid_record());
    /// ```
    #[track_caller]
    pub fn invalid_record(text: impl Into<String>) -> Self {
        Self { is_invalid_record: true, ..Self::new(text) }
    }

    /// Returns whether the error was created by [`invalid_record`](Self::invalid_record).
    #[must_use]
    pub fn is_invalid_record(&self) -> bool {
        self.is_invalid_record
    }

    /// Sets the error's location to `caller`, unless the error already has one or `caller` is
    /// outside of the module's own code.
    ///
    /// The SDK's fallible functions have `#[track_caller]`, which does not extend to closures. So
    /// they capture their caller's location, and apply it with this method.
    pub(crate) fn or_at(mut self, caller: &'static Location<'static>) -> Self {
        if self.location.is_none() && is_own_file(caller.file()) {
            self.location = Some(caller);
        }
        self
    }

    /// Appends a line of advice to the error's text.
    pub(crate) fn with_line(mut self, line: &str) -> Self {
        self.text.extend(["\n", line]);
        self
    }

    /// Returns the error's text for the broker, with the location appended to its first line as
    /// `(FILE:LINE)`.
    #[cfg(any(target_arch = "wasm32", test))]
    pub(crate) fn into_detail(self) -> String {
        let Self { mut text, location, .. } = self;
        if let Some(location) = location {
            let end = text.lines().next().map_or(0, str::len);
            let file = location.file().replace('\\', "/");
            text.insert_str(end, &format!(" ({file}:{})", location.line()));
        }
        text
    }
}

/// Converts the result of a module's `handle` for the broker: an [`Error::invalid_record`] becomes
/// its dead-letter verdict, with the text that `describe` returns for it.
pub(crate) fn with_invalid_record_verdict(
    result: Result<Verdict>,
    describe: fn(Error) -> String,
) -> Result<Verdict> {
    match result {
        Err(error) if error.is_invalid_record => {
            Ok(Verdict::DeadLetter(format!("{INVALID_RECORD_PREFIX}{}", describe(error))))
        }
        other => other,
    }
}

/// Returns whether a source file is the module's own code, rather than the SDK or a dependency.
///
/// Cargo passes the files of the workspace, which may include the SDK, as relative paths. All
/// others have absolute paths of the build machine.
fn is_own_file(file: &str) -> bool {
    let is_absolute = file.starts_with(['/', '\\']) || file.contains(':');
    let sdk_directory = file!().trim_end_matches("error.rs");
    !is_absolute && !file.starts_with(sdk_directory)
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl<E: Into<Box<dyn StdError>>> From<E> for Error {
    #[track_caller]
    fn from(error: E) -> Self {
        let error = error.into();
        let mut text = error.to_string();
        let mut source = error.source();
        while let Some(cause) = source {
            let cause_text = cause.to_string();
            // Some errors already print their cause.
            if !text.ends_with(cause_text.as_str()) {
                text.push_str(": ");
                text.push_str(&cause_text);
            }
            source = cause.source();
        }
        Self::new(text)
    }
}

/// Adds context to an error, or converts a missing value into an error.
///
/// ```
/// use logmill_module::{Context, Result};
///
/// fn title(line: &str) -> Result<&str> {
///     line.split_once(": ").map(|(_, title)| title).context("the line has no title")
/// }
/// assert_eq!(title("fix").unwrap_err().to_string(), "the line has no title");
/// ```
pub trait Context<T> {
    /// Prefixes the error of a `Result` with `text`, or converts `None` into an error with `text`.
    ///
    /// # Errors
    /// If `self` is an `Err` or `None`.
    fn context(self, text: impl fmt::Display) -> Result<T>;
}

impl<T, E: Into<Error>> Context<T> for Result<T, E> {
    #[track_caller]
    fn context(self, text: impl fmt::Display) -> Result<T> {
        let caller = Location::caller();
        self.map_err(|error| {
            let cause: Error = error.into();
            Error { text: format!("{text}: {cause}"), ..cause }.or_at(caller)
        })
    }
}

impl<T> Context<T> for Option<T> {
    #[track_caller]
    fn context(self, text: impl fmt::Display) -> Result<T> {
        let caller = Location::caller();
        self.ok_or_else(|| Error::new(text.to_string()).or_at(caller))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Outer(std::num::ParseIntError);

    impl fmt::Display for Outer {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("outer")
        }
    }

    impl StdError for Outer {
        fn source(&self) -> Option<&(dyn StdError + 'static)> {
            Some(&self.0)
        }
    }

    #[test]
    fn the_text_of_an_error_names_its_causes_once() {
        let outer = || Outer("x".parse::<u32>().unwrap_err());
        assert_eq!(Error::from(outer()).to_string(), "outer: invalid digit found in string");
        let wrapped = std::io::Error::other(outer());
        assert_eq!(Error::from(wrapped).to_string(), "outer: invalid digit found in string");
    }

    #[test]
    fn only_files_of_the_module_are_locations() {
        assert!(is_own_file("parser/src/lib.rs"));
        for other in [file!(), "/rustc/0/library/core/src/ops/function.rs", r"C:\serde\lib.rs"] {
            assert!(!is_own_file(other), "{other}");
        }
        assert_eq!(Error::new("lost").into_detail(), "lost");
    }

    #[test]
    fn only_the_broker_gets_the_location() {
        let here = Location::caller();
        let located = Error { location: Some(here), ..Error::new("a\nb") };
        let error = Err::<(), _>(located).context("c").unwrap_err();
        assert_eq!(error, Error::new("c: a\nb"));
        assert_eq!(error.to_string(), "c: a\nb");
        let detail = error.into_detail();
        assert!(detail.starts_with("c: a ("), "{detail}");
        assert!(detail.ends_with(&format!(".rs:{})\nb", here.line())), "{detail}");
    }

    #[test]
    fn only_an_invalid_record_becomes_a_verdict() {
        let invalid = Err(Error::invalid_record("cents: is missing")).context("order");
        assert_eq!(
            with_invalid_record_verdict(invalid, Error::into_detail),
            Ok(Verdict::dead_letter("invalid-record: order: cents: is missing"))
        );
        let other = Err(Error::new("lost"));
        assert_eq!(with_invalid_record_verdict(other.clone(), Error::into_detail), other);
    }

    #[test]
    fn text_and_boxed_errors_are_errors_too() {
        let from_text = || -> Result<()> { Err("lost")? };
        assert_eq!(from_text().unwrap_err(), Error::new("lost"));
        let from_box = || -> Result<()> { Err(Box::<dyn StdError>::from("lost"))? };
        assert_eq!(from_box().unwrap_err(), Error::new("lost"));
    }
}
