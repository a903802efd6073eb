//! Tests the choice between idempotency keys per topic and shared ones.

use logmill_model::{DeploymentSpec, Idempotency, IdempotencyKeys, World};
use logmill_wire::ErrorCode;
use logmill_wire::ImpactKind::DisablesIdempotency;

use super::fixture::Fixture;
use super::requests::{Request, consumer};
use crate::DeploymentMeasure;
use crate::settings::choices::resolve_idempotency_keys;

const CHOICES: &str = "--idempotency-keys per-topic";

fn reading(sources: &[&str]) -> Request {
    consumer("m").with("on", sources)
}

#[test]
fn declared_keys_on_several_sources_need_a_choice_that_later_versions_keep() {
    let declared = || reading(&["a", "b"]).with("idempotency", "key");
    for setup in
        [vec![], vec![reading(&["a", "b"])], vec![reading(&["a"]).with("idempotency", "key")]]
    {
        let mut fixture = Fixture::new(&setup);
        fixture.assert_rejected(ErrorCode::DeploymentRejected, &[(declared(), CHOICES)]);
        fixture.apply(&[declared().with("idempotency_keys", "per-topic")]);
        fixture.assert_accepted(&[reading(&["a", "b", "c"]), declared().with("complete", true)]);
    }
}

#[test]
fn a_module_with_claims_gains_no_source_without_a_choice() {
    let mut fixture = Fixture::new(&[reading(&["a"])]);
    fixture.assert_accepted(&[reading(&["a", "b"])]);

    fixture.set_deployment_measure("m", DeploymentMeasure::WithClaims, 1);
    let changes = [(reading(&["a", "b"]), CHOICES), (reading(&["b"]), CHOICES)];
    fixture.assert_rejected(ErrorCode::DeploymentRejected, &changes);
    for choice in ["per-topic", "shared"] {
        fixture.assert_impacts(&reading(&["a", "b"]).with("idempotency_keys", choice), &[]);
    }
}

#[test]
fn another_choice_names_the_sources_whose_claims_it_forgets() {
    for (before, after, forgotten) in
        [("shared", "per-topic", "records of a, b"), ("per-topic", "shared", "records of b")]
    {
        let mut fixture = Fixture::new(&[reading(&["a"])]);
        fixture.apply(&[reading(&["a", "b"]).with("idempotency_keys", before)]);
        fixture.set_deployment_measure("m", DeploymentMeasure::WithClaims, 1);
        let change = consumer("m").with("idempotency_keys", after);
        fixture.assert_impacts(&change, &[(DisablesIdempotency, forgotten)]);
    }
}

#[test]
fn a_stored_version_keeps_sharing_the_keys_that_it_has() {
    let spec = |idempotency| {
        let mut spec = DeploymentSpec::new(&"m".parse().unwrap(), World::Consumer);
        spec.on = vec!["a".parse().unwrap(), "b".parse().unwrap()];
        spec.consumer_mut().unwrap().idempotency = idempotency;
        spec
    };
    for idempotency in [Idempotency::None, Idempotency::Key] {
        let stored = spec(idempotency);
        let mut next = stored.clone();
        next.on.push("c".parse().unwrap());
        resolve_idempotency_keys(&mut next, Some(&stored)).unwrap();
        assert_eq!(next.idempotency_keys(), Some(IdempotencyKeys::Shared));
    }

    let stored = spec(Idempotency::None);
    assert!(resolve_idempotency_keys(&mut spec(Idempotency::Key), Some(&stored)).is_err());
}
