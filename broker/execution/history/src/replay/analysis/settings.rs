//! Detects settings of the active version that conflict with those of a recorded commit. Does no
//! IO.
//!
//! A replay gives a module the recorded table rows and watermarks. If the lane had no such table,
//! or derived its watermarks from another event time, the module would compute wrong results
//! without failing. So a repair rejects such a range.

use logmill_model::StreamSpec;

/// Explains why a repair with the `active` settings cannot cover a commit that was made with the
/// `recorded` ones, and what the user can do besides starting later. Returns `None` if the settings
/// do not conflict.
pub(super) fn conflict(active: &StreamSpec, recorded: &StreamSpec) -> Option<String> {
    if let Some(table) = active.tables.iter().find(|table| !recorded.tables.contains(table)) {
        return Some(format!(
            "the range has records from before the table {table} was added, so its rows at that time are unknown (to process those records with today's rows, redrive them, or deploy the module under a new name with --from earliest)"
        ));
    }
    if active.event_time != recorded.event_time {
        return Some(
            "the range has records from before --event-time was changed, so their watermarks follow another time (to compute them again, deploy the module under a new name with --from earliest)"
                .to_owned(),
        );
    }
    None
}

#[cfg(test)]
mod tests {
    use logmill_model::{EventTime, MisplacedKeys};

    use super::*;

    #[test]
    fn a_new_table_and_another_event_time_conflict_with_the_history() {
        let recorded = StreamSpec {
            lanes: 1,
            timers: "m.timers".parse().unwrap(),
            event_time: "create-time".parse().unwrap(),
            grace_ms: 5000,
            idle_ms: 0,
            tables: vec!["prices".parse().unwrap()],
            misplaced_keys: MisplacedKeys::default(),
        };
        let with = |change: fn(&mut StreamSpec)| {
            let mut active = recorded.clone();
            change(&mut active);
            conflict(&active, &recorded)
        };

        assert_eq!(with(|active| active.tables.clear()), None);
        assert_eq!(with(|active| active.grace_ms = 1000), None);
        assert!(
            with(|active| active.tables.push("rates".parse().unwrap())).unwrap().contains("rates")
        );
        assert!(
            with(|active| active.event_time = EventTime::default())
                .unwrap()
                .contains("--event-time")
        );
        assert_eq!(with(|active| active.grace_ms = 6000), None);
    }
}
