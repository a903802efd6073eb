//! Makes the records of the pipeline. Each has a script of `tests/guests/stream` for the first stage, which contains those
//! of the later stages.
//!
//! A stage and its twin get the records of different lanes in different orders, and their watermarks at different times. So the
//! first letter of a key says what it is used for, and no result depends on either:
//!
//! | Key | Written by | Used for |
//! |---|---|---|
//! | `k` | The producer | Anything |
//! | `o` | One key of the first stage | Steps whose order matters |
//! | `d` | One key of the first stage | Counting without duplicates |
//! | `c` | Any lane | Counting |
//! | `w` | Any lane | Windows |
//! | `t` | Any lane | Timers with unique names |

use logmill_tests::Rng;

use crate::broker::receiver::host;

/// Steps before which a stage fails, fails once or has a wrong state, unless it is fixed.
const BUGS: [&str; 8] =
    ["", "", "", "old fail 9", "old reject", "old fail 1", "old count n", "old delete note"];

fn pick<'a>(rng: &mut Rng, all: &[&'a str]) -> &'a str {
    all[rng.between(0, all.len() as u64 - 1) as usize]
}

fn key(rng: &mut Rng, letter: char) -> String {
    format!("{letter}{}", rng.between(0, 2))
}

/// Whether several lanes may write records with this key, so that their order is undetermined.
pub(super) fn has_several_writers(key: &str) -> bool {
    key.starts_with(['c', 'w', 't'])
}

/// The key and the script of a record. `id` must be unique.
pub(super) fn with_bugs(rng: &mut Rng, id: u64, has_requests: bool) -> (String, String) {
    let number = rng.between(0, 5);
    let forward = for_middle_stage(rng, (number, id), has_requests);
    let wrong = match rng.between(0, 3) {
        0 => format!("old forward o{number} set note wrong"),
        1 => format!("old forward d{number} claim c{}", rng.between(0, 1)),
        2 => format!("old forward {} count n", key(rng, 'c')),
        _ => format!("old forward {} forward {} window 1000", key(rng, 'w'), key(rng, 'w')),
    };
    let action = match rng.between(0, 7) {
        0 => format!("new {forward}"),
        1 => wrong,
        // The faulty version passes the right step on as part of the wrong script.
        2 => format!("{wrong}; {forward}"),
        3 => format!("timer t event +700 {}; {forward}", pick(rng, &BUGS)),
        4 => format!("count n; {forward}"),
        _ => forward,
    };
    (format!("k{number}"), format!("{}; {action}", pick(rng, &BUGS)))
}

/// A step that forwards a record to the two middle stages.
fn for_middle_stage(rng: &mut Rng, (number, id): (u64, u64), has_requests: bool) -> String {
    let last = match rng.between(0, 2) {
        0 if has_requests => {
            format!("forward {} http http://{}/; count n", key(rng, 'c'), host("bank"))
        }
        0 => format!("forward {} count n", key(rng, 'c')),
        _ => format!("forward {} window 1000", key(rng, 'w')),
    };
    let bug = pick(rng, &["", "", "", "old fail 9", "old count n", "fail 1"]);
    let (key, steps) = match rng.between(0, 5) {
        0 => (format!("o{number}"), format!("get note; set note {id}")),
        1 => (format!("d{number}"), format!("claim c{}; count n", rng.between(0, 1))),
        2 => (key(rng, 'c'), "count n".to_owned()),
        3 => (key(rng, 't'), format!("timer t{id} event +500 {bug}")),
        _ => (key(rng, 'w'), "window 1000".to_owned()),
    };
    // Of two duplicates, either may take effect, so they must do the same.
    if steps.starts_with("claim") {
        return format!("forward {key} {steps}");
    }
    format!("forward {key} {bug}; {steps}; {last}")
}

/// The key and the script of a record that later stages count in windows, and the key by which the last stage does.
pub(super) fn windows(rng: &mut Rng) -> (String, String, String) {
    // Without a window, a stage forwards a late record.
    let [first, middle] = [(); 2].map(|()| pick(rng, &["", "window 1000"]));
    let last_key = format!("w-last{}", rng.between(0, 2));
    let script =
        format!("{first}; forward {} {middle}; forward {last_key} window 1000", key(rng, 'w'));
    (format!("k{}", rng.between(0, 5)), script, last_key)
}
