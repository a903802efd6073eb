//! What has happened, and who did it: changes that clients made, and what the broker's log warns of.

use std::collections::VecDeque;

use logmill_model::{Offset, ReplayMode, ReplayState, Timestamp};
use logmill_wire::{Request, ops};

use crate::text::counted;

const EVENTS_MAX: usize = 500;
const TEXT_BYTES_MAX: usize = 500;

/// Something that has happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// When, for the last time.
    pub at: Timestamp,
    /// The name of a token; None if the broker did it.
    pub who: Option<String>,
    /// What.
    pub text: String,
    /// How often in a row.
    pub count: u64,
}

/// The last events. Takes at most 300 KB, and is lost when the broker stops.
#[derive(Debug, Default)]
pub struct Events(VecDeque<Event>);

impl Events {
    /// Adds an event. Repetitions of the last one are counted.
    pub fn add(&mut self, at: Timestamp, who: Option<&str>, mut text: String) {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        if let Some(last) = self.0.back_mut()
            && (last.who.as_deref(), &last.text) == (who, &text)
        {
            (last.at, last.count) = (at, last.count + 1);
            return;
        }
        if self.0.len() == EVENTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Event { at, who: who.map(str::to_owned), text, count: 1 });
    }

    /// All of them, the newest first.
    pub fn newest_first(&self) -> Vec<Event> {
        self.0.iter().rev().cloned().collect()
    }
}

/// What a request changes, in the words of an event; None if it changes nothing that lasts.
pub fn describe(request: &Request) -> Option<String> {
    use Request as R;
    Some(match request {
        R::TopicCreate(ops::TopicCreate { topic, .. }) => format!("topic {topic} created"),
        R::TopicAlter(ops::TopicAlter { topic, .. }) => format!("topic {topic} altered"),
        R::TopicWebhook(ops::TopicWebhook { topic, .. }) => {
            format!("webhook secret of topic {topic} set")
        }
        R::TopicDelete(ops::TopicDelete { topic }) => format!("topic {topic} deleted"),
        R::TopicMove(ops::TopicMove { topic, shard, .. }) => {
            format!("topic {topic} is moved to shard {shard}")
        }
        R::ClockAccept(ops::ClockAccept) => "system clock accepted".to_owned(),
        R::Backup(ops::Backup { to }) => format!("backup written to {to}"),
        R::ModuleDeploy(ops::ModuleDeploy(it)) => format!("{} deployed", it.name),
        R::ModulePause(ops::ModulePause { name }) => format!("{name} paused"),
        R::ModuleResume(ops::ModuleResume { name, skip_lost: false }) => format!("{name} resumed"),
        R::ModuleResume(ops::ModuleResume { name, .. }) => {
            format!("{name} resumed, without the records it had lost")
        }
        R::ModuleRollback(ops::ModuleRollback { name, to: Some(to), .. }) => {
            format!("{name} switched to version {to}")
        }
        R::ModuleRollback(ops::ModuleRollback { name, to: None, .. }) => {
            format!("{name} rolled back")
        }
        R::ModuleLimits(ops::ModuleLimits { name, .. }) => format!("limits of {name} changed"),
        R::ModuleReset(ops::ModuleReset(reset)) => format!("{} reset to {}", reset.name, reset.to),
        R::ModuleDelete(ops::ModuleDelete { name }) => format!("{name} deleted"),
        R::ReplayStart(ops::ReplayStart(it)) if it.mode != ReplayMode::DryRun => {
            format!("{} replay of {} started", it.mode, it.name)
        }
        R::ReplaySet(ops::ReplaySet { replay, state: ReplayState::Running }) => {
            format!("replay {replay} resumed")
        }
        R::ReplaySet(ops::ReplaySet { replay, state }) => format!("replay {replay} {state}"),
        R::GroupReset(ops::GroupReset(it)) if !it.dry_run => {
            format!("group {} reset to {}", it.group, it.to)
        }
        R::GroupDelete(ops::GroupDelete { group }) => format!("group {group} deleted"),
        R::TokenCreate(ops::TokenCreate { name, .. }) => format!("token {name} created"),
        R::TokenRevoke(ops::TokenRevoke { name }) => format!("token {name} revoked"),
        R::ScheduleCancel(ops::ScheduleCancel { id }) => format!("delayed record {id} canceled"),
        R::CronCreate(ops::CronCreate(it)) => format!("cron entry {} created", it.name),
        R::CronDelete(ops::CronDelete { name }) => format!("cron entry {name} deleted"),
        R::WebhookCreate(ops::WebhookCreate(it)) => format!("webhook {} created", it.name),
        R::WebhookRotate(ops::WebhookRotate { name }) => {
            format!("secret of webhook {name} replaced")
        }
        R::DlqRedrive(ops::DlqRedrive { name, offsets, dry_run: false, .. }) => {
            format!("{} of {name} redriven", dead_letters(offsets))
        }
        R::DlqPurge(ops::DlqPurge { name, offsets, .. }) => {
            format!("{} of {name} purged", dead_letters(offsets))
        }
        _ => return None,
    })
}

fn dead_letters(offsets: &[Offset]) -> String {
    counted(&(offsets.len() as u64), "dead letter")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repetitions_are_one_event_and_the_oldest_is_forgotten() {
        let mut events = Events::default();
        for at in 0..3 {
            events.add(Timestamp(at), Some("ci"), "triage deployed".into());
        }
        let last = &events.newest_first()[0];
        assert_eq!((last.at, last.count, last.who.as_deref()), (Timestamp(2), 3, Some("ci")));
        for at in 0..1000 {
            events.add(Timestamp(at), None, format!("{at} {}", "é".repeat(1000)));
        }
        let all = events.newest_first();
        assert_eq!((all.len(), all[0].at), (EVENTS_MAX, Timestamp(999)));
        assert!(all[0].text.len() <= TEXT_BYTES_MAX);
    }

    #[test]
    fn questions_are_no_events() {
        assert_eq!(describe(&Request::Status(ops::Status)), None);
        let name = "t".parse().unwrap();
        let redrive = |dry_run| {
            Request::DlqRedrive(ops::DlqRedrive {
                name: "t".parse().unwrap(),
                partition: 0,
                offsets: vec![],
                dry_run,
            })
        };
        assert_eq!(describe(&redrive(true)), None);
        assert!(describe(&redrive(false)).is_some());
        assert_eq!(
            describe(&Request::TopicDelete(ops::TopicDelete { topic: name })).unwrap(),
            "topic t deleted"
        );
    }
}
