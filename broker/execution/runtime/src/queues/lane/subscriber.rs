//! Applies the policy and the size limit of a queue to the dead letters of an SNS subscription's
//! webhook.

use logmill_model::{LogLevel, Offset, Record};

use crate::Error;
use crate::lanes::driver::LaneDriver;
use crate::rules::{Rules, report_undelivered};

/// Whether the queue in the subscription's redrive policy accepts the failed record at `offset`.
/// Returns `true` if the deployment has no such policy. A record that is not accepted is reported
/// as dropped, which is what AWS does with it.
pub(super) fn check_redrive_queue(
    driver: &LaneDriver,
    rules: &Rules,
    offset: Offset,
    record: &Record,
) -> Result<bool, Error> {
    let LaneDriver { spec, db, .. } = driver;
    let catalog = db.views.catalog();
    let version = catalog.active_version(&spec.deployment);
    let Some(subscriber) = version.and_then(|version| version.settings.webhook_subscriber()) else {
        return Ok(true);
    };
    if spec.dlq == spec.deployment.dead_letter_topic() {
        return Ok(true);
    }

    let table = rules.table();
    let Some(why) = table.policies.check_dead_letter(&spec.dlq, subscriber, record)? else {
        return Ok(true);
    };
    let text = format!(
        "the failed record at offset {offset} of {} is dropped; dead-letter topic {} does not accept it: {}",
        spec.topic,
        spec.dlq,
        why.detail()
    );
    spec.log.write(db.clock.now(), LogLevel::Error, None, &text);
    report_undelivered(&table, &[(subscriber.binding(), why)]);
    Ok(false)
}
