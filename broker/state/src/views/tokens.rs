//! The view of `_tokens`.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::{Error, RecordRef, TokenName};

use super::view::{AppendPoint, LogChange, View};
use crate::internal::{TokenRecord, TokensRecord};

/// The tokens by name.
#[derive(Debug, Clone, Default)]
pub struct Tokens {
    pub by_name: BTreeMap<TokenName, Arc<TokenRecord>>,
}

impl Tokens {
    /// Finds the token with this hash. `None` finds the token for anonymous clients.
    pub fn find(&self, hash: Option<&[u8; 32]>) -> Option<(&TokenName, &Arc<TokenRecord>)> {
        self.by_name.iter().find(|(_, token)| token.hash.as_ref() == hash)
    }
}

impl View for Tokens {
    type Record = TokensRecord;

    fn decode(record: RecordRef<'_>) -> Result<TokensRecord, Error> {
        TokensRecord::decode(record.key, record.value)
    }

    fn fold(
        &mut self,
        _: AppendPoint,
        TokensRecord(name, token): TokensRecord,
    ) -> Option<LogChange> {
        match token {
            Some(token) => self.by_name.insert(name, Arc::new(token)),
            None => self.by_name.remove(&name),
        };
        None
    }
}
