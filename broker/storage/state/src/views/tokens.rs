//! The view of `_tokens`.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use logmill_model::{Error, RecordRef, TokenName};

use super::view::{AppendPoint, LogChange, View};
use crate::internal::{TokenRecord, TokensRecord};

/// The number of revoked tokens that are remembered.
const REVOKED_MAX: usize = 256;

/// The tokens by name.
#[derive(Debug, Clone, Default)]
pub struct Tokens {
    pub by_name: BTreeMap<TokenName, Arc<TokenRecord>>,
    by_hash: HashMap<Option<[u8; 32]>, TokenName>,
    by_access_key: HashMap<String, TokenName>,
    /// The latest revoked or replaced tokens, oldest first. They only serve the audit log, so a
    /// restart may forget them.
    revoked: VecDeque<(TokenName, Arc<TokenRecord>)>,
}

impl Tokens {
    /// Finds the token with this hash. `None` finds the token for anonymous clients.
    pub fn find(&self, hash: Option<&[u8; 32]>) -> Option<(&TokenName, &Arc<TokenRecord>)> {
        self.by_name.get_key_value(self.by_hash.get(&hash.copied())?)
    }

    /// Finds the token that has an access key with this ID.
    pub fn find_access_key(&self, id: &str) -> Option<&TokenRecord> {
        Some(self.by_name.get(self.by_access_key.get(id)?)?)
    }

    /// The token of this name, and those that recently had it.
    pub fn named(&self, name: &TokenName) -> Vec<&Arc<TokenRecord>> {
        let revoked = self.revoked.iter().filter(|(former, _)| former == name);
        self.by_name.get(name).into_iter().chain(revoked.map(|(_, token)| token)).collect()
    }

    /// The name of a matching token, even if it has expired or was recently revoked.
    pub fn identify(&self, matches: impl Fn(&TokenRecord) -> bool) -> Option<TokenName> {
        let revoked = self.revoked.iter().map(|(name, token)| (name, token));
        let found = self.by_name.iter().chain(revoked).find(|(_, token)| matches(token));
        found.map(|(name, _)| name.clone())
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
        let hash = token.as_ref().and_then(|token| token.hash);
        let previous = self.by_name.remove(&name);
        if let Some(previous) = &previous {
            self.by_hash.remove(&previous.hash);
            previous.access_key.iter().for_each(|key| drop(self.by_access_key.remove(&key.id)));
        }
        if let Some(token) = token {
            self.by_hash.insert(token.hash, name.clone());
            self.by_access_key
                .extend(token.access_key.iter().map(|key| (key.id.clone(), name.clone())));
            self.by_name.insert(name.clone(), Arc::new(token));
        }
        if let Some(previous) = previous.filter(|previous| previous.hash != hash) {
            if self.revoked.len() == REVOKED_MAX {
                self.revoked.pop_front();
            }
            self.revoked.push_back((name, previous));
        }
        None
    }
}
