//! The rules for the topics that are AMQP exchanges.
//!
//! A declared exchange has a topic with a reserved prefix. As long as that topic does not exist, an
//! ordinary topic with the exchange's *plain* name acts as the exchange. An *alternate* exchange
//! gets the messages that no binding matches.

use logmill_model::{
    DeploymentName, Exchange, ExchangeRef, ForeignName, Right, TopicName, TopicPolicy, World,
};

use crate::planner::Planner;
use crate::settings::check_exchange_ref;
use crate::{Catalog, Error, Principal, Role};

/// Checks and authorizes the `exchange` settings of a new or changed topic; `None` means that the
/// request sets none. For a new topic, also checks that its name diverts no messages from another
/// topic.
pub(super) fn check(
    catalog: &Catalog,
    principal: &Principal,
    name: &TopicName,
    policy: &TopicPolicy,
    exchange: Option<&Exchange>,
) -> Result<(), Error> {
    let current = catalog.topic(name);
    if current.is_none() {
        check_name(catalog, principal, name)?;
    }

    let before = current.and_then(|topic| topic.exchange.as_ref());
    if exchange == before {
        return Ok(());
    }
    let Some(exchange) = exchange else { return Ok(()) };

    let invalid = |why: &str| Error::InvalidChange(format!("invalid exchange {name}: {why}"));
    if ForeignName::is_predeclared(name) {
        return Err(invalid("its settings are predefined"));
    }
    if before.is_some_and(|before| before.kind != exchange.kind)
        && catalog.has_user(name, Role::Binding)
    {
        return Err(invalid(
            "its bindings would keep matching as for the previous type; delete them first",
        ));
    }
    // The alternate of an exchange runs as a binding with the exchange's name, so that name must be
    // valid for a deployment.
    name.as_str().parse::<DeploymentName>()?;
    if exchange.auto_delete && !policy.route_only {
        return Err(invalid("auto-delete requires route-only"));
    }

    let Some(alternate) = &exchange.alternate else { return Ok(()) };
    check_exchange_ref(alternate).map_err(|why| invalid(&why))?;
    principal.authorize_alternate(alternate.topics())
}

/// Checks that the topic `new`, if it is that of an exchange, diverts no messages from an ordinary
/// topic with the exchange's plain name.
///
/// There is one exception. A topic with a queue of the same name gets only dead letters and
/// unroutable messages through the exchange's name, and `deploy` on that topic allows diverting
/// those.
fn check_name(catalog: &Catalog, principal: &Principal, new: &TopicName) -> Result<(), Error> {
    let exchange = ForeignName::plain_exchange_name(new).map(|name| ExchangeRef::new("", &name));
    let Some(native) = exchange.and_then(|exchange| catalog.exchange(&exchange)) else {
        return Ok(());
    };
    let queue = catalog.deployment(&native.as_str().parse()?);
    if queue.is_none_or(|queue| queue.world != World::Queue) {
        return Err(Error::InvalidChange(format!(
            "cannot create {new}, because topic {native} already acts as this exchange; use another name"
        )));
    }

    let is_named = || {
        let routes =
            catalog.targeting(&native).filter_map(|(_, user)| user.dead_letter_route()?.exchange());
        let alternates =
            catalog.alternating_to(&native).filter_map(|source| catalog.topic(source)?.alternate());
        routes.chain(alternates).any(|exchange| exchange.topics().any(|topic| topic == native))
    };
    if !principal.allows(Right::Deploy, &native) && is_named() {
        return Err(principal.denial(Right::Deploy, "the topic that now acts as this exchange"));
    }
    Ok(())
}

impl Planner<'_> {
    /// Lets the alternate exchange of the topic `name` resolve to both its declared topic and the
    /// ordinary topic of its plain name, if it was restricted to one. That needs rights on both.
    pub(super) fn widen_alternate(&mut self, name: &TopicName) -> Result<(), Error> {
        let mut topic = self.topic(name)?;
        if let Some(alternate) =
            topic.exchange.as_mut().and_then(|exchange| exchange.alternate.as_mut())
            && alternate.only.take().is_some()
        {
            self.principal.authorize_widening(alternate)?;
        }
        self.replace_topic(name, topic)
    }
}
