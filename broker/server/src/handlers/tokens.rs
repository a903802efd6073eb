//! Creates tokens with their secrets.

use logmill_engine::{AccessKey, Engine, Error, NewToken};
use logmill_model::{Rights, Secret, TokenName};
use logmill_wire::{Response, ops};

use crate::token;

/// Length of an access key's id and of its secret. Those of AWS have the same, and some programs check that.
const ACCESS_KEY: (usize, usize) = (20, 40);

/// Creates a token, and an access key with it if `aws` is true.
pub(super) async fn create(
    engine: &Engine,
    name: TokenName,
    rights: Rights,
    lasts_ms: Option<u64>,
    aws: bool,
    replace: bool,
) -> Result<Response, Error> {
    let random = || {
        token::random().map_err(|source| Error::Io {
            what: "can't create a token".to_owned(),
            source: source.into(),
        })
    };
    let token = if name == TokenName::anonymous() { String::new() } else { random()? };
    let hash = (!token.is_empty()).then(|| token::hash(&token));
    let key = match aws {
        true => {
            Some((random()?[..ACCESS_KEY.0].to_uppercase(), random()?[..ACCESS_KEY.1].to_owned()))
        }
        false => None,
    };
    let access_key = key.clone().map(|(id, secret)| AccessKey { id, secret: Secret::new(secret) });
    engine
        .create_token(NewToken { name: name.clone(), hash, rights, lasts_ms, access_key, replace })
        .await?;
    let (access_key, secret_key) = key.unzip();
    Ok(Response::Token(ops::CreatedToken { name, token, access_key, secret_key }))
}
