//! Finds *orphans*: private queues, their topics and the bindings to them, whose creators may no
//! longer have them.
//!
//! A *private* queue has a generated name that is tied to the token of its creator. It becomes an
//! orphan when that token is revoked, expires, or loses the rights that declaring the resource
//! took.

use logmill_model::{DeploymentSpec, OnFailure, PrivateName, Right, RouteTarget, Unrouted, World};

use crate::planner::declarations::Binding;
use crate::planner::{Command, Maintenance};
use crate::{Catalog, DeploymentSet, Principal, TopicSet};

/// The current status of the token that created a private name.
pub enum Creator {
    /// The queues, bindings and topics of this creator are not checked.
    Exempt,
    /// The token was revoked, or has expired.
    Gone,
    /// The token is valid, and now has the rights of this principal.
    Valid(Principal),
}

/// Returns the commands that delete all orphans. `find_creator` looks up the creator of a private
/// name. The bindings come first, so that no more records arrive even if a topic cannot be deleted.
pub fn find_orphans(
    catalog: &Catalog,
    mut find_creator: impl FnMut(&str, PrivateName<'_>) -> Creator,
) -> Vec<Command> {
    let mut is_orphan = |name: &str, is_allowed: &dyn Fn(&Principal) -> bool| {
        PrivateName::parse(name).is_some_and(|private| match find_creator(name, private) {
            Creator::Exempt => false,
            Creator::Gone => true,
            Creator::Valid(principal) => !(principal.owns(name) && is_allowed(&principal)),
        })
    };

    let mut orphans = Vec::new();
    let mut named = Vec::new();
    for (name, record) in catalog.deployments_in(DeploymentSet::Private) {
        let Some(version) = catalog.active_version(name) else { continue };
        let settings = &version.settings;
        let may_declare = |principal: &Principal| {
            let narrowed = with_narrowed_route(catalog, settings, principal);
            let settings = narrowed.as_ref().unwrap_or(settings);
            (settings.unrouted().and_then(Unrouted::alternate).is_none()
                && Binding::find(catalog, name)
                    .is_some_and(|binding| binding.subscribes_for(principal)))
                || principal.authorize_version(settings, Some(settings)).is_ok()
        };
        if record.world == World::Binding
            && !settings.out.is_empty()
            && settings.outputs().all(|output| is_orphan(output.as_str(), &may_declare))
        {
            orphans.push(Command::Maintain(name.clone(), Maintenance::Discard));
        } else if is_orphan(name.as_str(), &may_declare) {
            named.push(Command::Maintain(name.clone(), Maintenance::Discard));
        }
    }
    orphans.extend(named);

    for (name, _) in catalog.topics_in(TopicSet::Private) {
        if is_orphan(name.as_str(), &|_: &Principal| true) {
            orphans.push(Command::RemoveTopic { topic: name.clone(), if_unused: false });
        }
    }
    orphans
}

/// Returns the settings of a queue with its dead-letter exchange restricted to one of the two
/// topics that can be that exchange, since a declaration needs a right on only one. That is the
/// topic which is currently the exchange, or else one on which `principal` may deploy. Returns
/// `None` if the queue has no such exchange, or if it is already restricted.
fn with_narrowed_route(
    catalog: &Catalog,
    settings: &DeploymentSpec,
    principal: &Principal,
) -> Option<DeploymentSpec> {
    settings.dead_letter_route()?.exchange().filter(|exchange| exchange.only.is_none())?;
    let mut narrowed = settings.clone();
    if let OnFailure::Route { route } = &mut narrowed.queue_mut()?.delivery.on_failure
        && let RouteTarget::Exchange(exchange) = &mut route.target
    {
        let allowed = || exchange.candidates().find(|topic| principal.allows(Right::Deploy, topic));
        exchange.only = catalog.exchange(exchange).or_else(allowed);
    }
    Some(narrowed)
}
