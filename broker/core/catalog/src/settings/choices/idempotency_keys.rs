//! The choice of whether the sources of a consumer share their idempotency keys.
//!
//! No default is safe. Shared keys make payment 17 a duplicate of order 17, and keys per topic let
//! an event that arrives through two topics count twice.

use logmill_model::{DeploymentSpec, IdempotencyKeys, TopicName};

use crate::Error;
use crate::settings::rejected;

/// Completes a consumer's `settings` with the choice of the `active` version, unless they have their
/// own, and with what follows from the choice.
///
/// The settings do not show whether a module's code claims keys. So without `--idempotency`, a
/// version that has several sources and no choice is accepted, and halts at its first claim.
pub(crate) fn resolve_idempotency_keys(
    settings: &mut DeploymentSpec,
    active: Option<&DeploymentSpec>,
) -> Result<(), Error> {
    let has_several_sources = settings.on.len() > 1;
    let Some(consumer) = settings.consumer_mut() else { return Ok(()) };
    let before = active.and_then(DeploymentSpec::consumer);
    let declares_keys = !consumer.idempotency.is_none();

    // A stored version that declares no keys shares only those of its module's code. That does not
    // decide about the keys that `--idempotency` selects later.
    let applied = active.and_then(DeploymentSpec::idempotency_keys);
    let kept = before.and_then(|before| {
        if before.idempotency.is_none() { before.idempotency_keys } else { applied }
    });
    consumer.idempotency_keys = consumer.idempotency_keys.or(kept);

    let is_open = has_several_sources && consumer.idempotency_keys.is_none();
    if is_open && declares_keys {
        return Err(rejected(format!(
            "--idempotency with several sources requires a choice; {}",
            IdempotencyKeys::ADVICE
        )));
    }
    consumer.needs_idempotency_keys = is_open && applied.is_none();

    let is_per_topic = consumer.idempotency_keys == Some(IdempotencyKeys::PerTopic);
    consumer.unprefixed_source =
        active.filter(|_| is_per_topic).and_then(unprefixed_source).cloned();
    Ok(())
}

/// Returns the one source to which the unprefixed claims of this version belong, if there is one.
fn unprefixed_source(active: &DeploymentSpec) -> Option<&TopicName> {
    let consumer = active.consumer()?;
    match (consumer.idempotency_keys, active.on.as_slice()) {
        (Some(IdempotencyKeys::PerTopic), _) => consumer.unprefixed_source.as_ref(),
        (_, [only]) => Some(only),
        _ => None,
    }
}
