//! The view of the internal topic `_tokens`: the access tokens with which clients authenticate.
//! Only the hash of a token's secret is stored.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use logmill_model::{Error, RecordRef, TokenName};

use super::view::{AppendPoint, LogChange, View};
use crate::internal::{TokenRecord, TokensRecord};

/// How many revoked or replaced tokens are remembered, so that the audit log can name them.
const REVOKED_MAX: usize = 256;

/// The access tokens, indexed by name, by the hash of their secret, and by the ID of their access
/// key.
#[derive(Debug, Clone, Default)]
pub struct Tokens {
    pub by_name: BTreeMap<TokenName, Arc<TokenRecord>>,
    /// The name of the token with each hash. The token for anonymous clients has no hash.
    by_hash: HashMap<Option<[u8; 32]>, TokenName>,
    by_access_key: HashMap<String, TokenName>,
    /// The most recently revoked or replaced tokens, oldest first. They only serve the audit log,
    /// so a restart may forget them.
    revoked: VecDeque<(TokenName, Arc<TokenRecord>)>,
}

impl Tokens {
    /// Finds the token whose secret has this hash. With `None`, finds the token for anonymous
    /// clients.
    pub fn find(&self, hash: Option<&[u8; 32]>) -> Option<(&TokenName, &Arc<TokenRecord>)> {
        self.by_name.get_key_value(self.by_hash.get(&hash.copied())?)
    }

    /// Finds the token that has an access key with this ID.
    pub fn find_access_key(&self, id: &str) -> Option<&TokenRecord> {
        Some(self.by_name.get(self.by_access_key.get(id)?)?)
    }

    /// Returns the current token of this name, followed by the recently revoked or replaced tokens
    /// that had it.
    pub fn named(&self, name: &TokenName) -> Vec<&Arc<TokenRecord>> {
        let revoked = self.revoked.iter().filter(|(former, _)| former == name);
        self.by_name.get(name).into_iter().chain(revoked.map(|(_, token)| token)).collect()
    }

    /// Returns the name of a token for which `matches` is true, even if it has expired or was
    /// recently revoked.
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
            if let Some(key) = &previous.access_key {
                self.by_access_key.remove(&key.id);
            }
        }
        if let Some(token) = token {
            self.by_hash.insert(token.hash, name.clone());
            if let Some(key) = &token.access_key {
                self.by_access_key.insert(key.id.clone(), name.clone());
            }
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
