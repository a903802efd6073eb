//! Values and state as JSON, with serde.

use std::ops::{Deref, DerefMut};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::stream::Codec;
use crate::{Context, Message, Output, Result};

/// Stores a value as JSON. Needs the feature `json`.
///
/// ```
/// use std::collections::BTreeMap;
///
/// use logmill_module::stream::{Codec, Json};
///
/// let cart = Json(BTreeMap::from([("apples".to_owned(), 3)]));
/// assert_eq!(cart.to_bytes()?, br#"{"apples":3}"#);
/// assert_eq!(cart["apples"], 3);
/// # Ok::<(), logmill_module::Error>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Json<T>(pub T);

impl<T> Deref for Json<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Json<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: Serialize + DeserializeOwned> Codec for Json<T> {
    #[track_caller]
    fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        Ok(serde_json::to_writer(out, &self.0)?)
    }

    #[track_caller]
    fn decode(bytes: &[u8]) -> Result<Self> {
        Ok(Self(serde_json::from_slice(bytes)?))
    }
}

impl Message {
    /// Parses the value as JSON. Needs the feature `json`.
    ///
    /// # Errors
    /// If there is no value, or it is not a `T`.
    #[track_caller]
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T> {
        serde_json::from_slice(self.value_bytes()?).context("invalid value")
    }
}

impl Output {
    /// Sets the value to this JSON. Needs the feature `json`.
    ///
    /// # Errors
    /// If it has no JSON form, such as a map whose keys are lists.
    #[track_caller]
    pub fn json(self, value: &impl Serialize) -> Result<Self> {
        Ok(self.value(serde_json::to_vec(value)?))
    }
}
