//! Tests the rules for pinned calls, over the attempts and redrives of one record.

use logmill_model::{CallFailure, CallResponse};

use super::*;

fn call(name: &str, body: &str, is_safe: bool) -> HttpCall {
    let request = HttpOutput {
        method: "POST".to_owned(),
        url: "https://example.com/".to_owned(),
        headers: Vec::new(),
        body: body.to_owned().into(),
    };
    HttpCall { name: name.to_owned(), request, is_safe }
}

fn charge(body: &str) -> HttpCall {
    call("charge", body, false)
}

fn price() -> HttpCall {
    call("price", "", true)
}

fn status(status: u16) -> CallResult {
    Ok(CallResponse { status, ..CallResponse::default() })
}

fn failure(may_have_arrived: bool) -> CallResult {
    Err(CallFailure { reason: "timed out".to_owned(), status: None, may_have_arrived })
}

/// A record whose handler makes a list of calls.
#[derive(Default)]
struct Record {
    open: OpenHistory,
    now: u64,
    /// The key material of each call that was sent.
    sent: Vec<String>,
    /// The time that the last run saw before each call, and at its end.
    times: Vec<u64>,
    /// How the next call that is sent ends, if not with a result.
    next_end: Option<CallEnd>,
}

impl Record {
    /// Runs the handler until it has all its results. A call that is sent gets `result`, one millisecond later.
    fn attempt(&mut self, calls: &[HttpCall], result: &CallResult) -> Result<(), CallRejected> {
        self.times.clear();
        for call in calls {
            let now = self.open.visible_time(Timestamp(self.now));
            self.times.push(now.0);
            let awaited = match self.open.look_up(call, false)? {
                Lookup::Stored(_) => continue,
                Lookup::Resend(index) => StoredCall {
                    state: CallState::Awaited { is_resent: true },
                    ..self.open.history.calls[index].clone()
                },
                Lookup::Refresh(_) => self.open.refreshed().unwrap(),
                Lookup::New => {
                    let (name, is_for_refresh) = self.open.stored_name(call.name.clone());
                    StoredCall {
                        name,
                        line: call.request.line(),
                        is_safe: call.is_safe,
                        digest: digest(&call.request),
                        now,
                        is_for_refresh,
                        state: CallState::Awaited { is_resent: false },
                        ..StoredCall::default()
                    }
                }
            };
            let waiting = self.open.after_call(awaited);
            let KeySource::Origin(key) = key_source(&waiting, waiting.awaited().unwrap()) else {
                panic!("the record has no lineage")
            };
            self.sent.push(key);
            self.now += 1;
            self.open = match self.next_end.take() {
                Some(end) => OpenHistory::resume(waiting, Answer { end, first_try: None }),
                None => OpenHistory::resume(waiting, result.clone()),
            };
            return self.attempt(calls, result);
        }
        self.times.push(self.open.visible_time(Timestamp(self.now)).0);
        Ok(())
    }

    /// Fails the attempt, and begins the next one 100 ms later.
    fn retry(&mut self) {
        self.now += 100;
        self.open = OpenHistory::next_attempt(
            self.open.after_attempt(CallStage::Retrying),
            Redriven::default(),
        );
    }

    fn redrive(&mut self, choice: Option<ChangedCalls>) {
        let stage = CallStage::DeadLetter("dlq".parse().unwrap());
        self.open = OpenHistory::next_attempt(
            self.open.after_attempt(stage),
            Redriven { choice, consent_ts: None },
        );
    }
}

/// A record whose first attempt has charged with this result, and whose second has begun.
fn retried(result: &CallResult) -> Record {
    let mut record = Record::default();
    record.attempt(&[charge("5")], result).unwrap();
    record.retry();
    record
}

#[test]
fn a_retry_reuses_the_results_up_to_the_last_pinned_call_and_makes_later_calls_with_new_keys() {
    let mut record = Record::default();
    let calls = [price(), call("first-card", "5", false), charge("5"), call("receipt", "", true)];
    for (end, result) in [failure(false), status(402), status(200), status(200)].iter().enumerate()
    {
        record.open.repeated.clear();
        record.attempt(&calls[..=end], result).unwrap();
    }
    record.retry();
    record.attempt(&calls, &status(200)).unwrap();

    let [_, _, _, first_receipt, second_receipt] = &record.sent[..] else {
        panic!("{:?}", record.sent)
    };
    assert!(second_receipt.ends_with("receipt") && second_receipt != first_receipt);
    assert_eq!(record.open.omitted(), None);
}

#[test]
fn a_refresh_makes_the_safe_calls_again_and_then_leaves_only_the_original_results() {
    let mut record = Record::default();
    let calls = [call("token", "", true), charge("5"), call("receipt", "", false)];
    record.attempt(&calls[..2], &status(200)).unwrap();
    record.open.repeated.clear();
    record.next_end = failure(true).err().map(CallEnd::Unauthorized);
    record.attempt(&calls, &status(200)).unwrap();

    let names = record.sent.iter().map(|key| key.rsplit('/').next().unwrap());
    assert_eq!(
        names.collect_vec(),
        ["token", "charge", "receipt", "token (for new credentials)", "receipt"]
    );
    assert_eq!(record.sent[2], record.sent[4]);
    assert_eq!(record.times[..3], [0, 1, 2]);
    assert_eq!(record.open.history.calls.len(), 3);
}

#[test]
fn a_withdrawn_call_may_change_and_keeps_its_key() {
    let mut record = Record::default();
    record.attempt(&[price()], &status(200)).unwrap();
    let state = CallState::Awaited { is_resent: false };
    let wrong = StoredCall { name: "charge".to_owned(), state, ..StoredCall::default() };
    let waiting = record.open.after_call(wrong);
    let key = key_source(&waiting, waiting.awaited().unwrap());
    record.open = OpenHistory::resume(waiting, Answer { end: CallEnd::Withdrawn, first_try: None });
    record.attempt(&[price(), charge("6")], &status(200)).unwrap();
    assert_eq!(record.sent.len(), 3);
    assert_eq!(KeySource::Origin(record.sent[2].clone()), key);
}

#[test]
fn a_call_that_its_host_has_forgotten_needs_consent() {
    let next_end = failure(true).err().map(CallEnd::Unrepeatable);
    let mut record = Record { next_end, ..Record::default() };
    assert_eq!(record.attempt(&[charge("5")], &status(200)), Err(CallRejected::Unrepeatable(0)));

    let rule = RepeatRule::assumed();
    let needs =
        |history: &CallHistory, now| needs_consent(history, |_| Some(&rule), Timestamp(now));
    let failed = record.open.after_attempt(CallStage::Retrying);
    assert!(!needs(&failed, 1_000) && needs(&failed, 90_000_000));
    let consented = Redriven { choice: None, consent_ts: Some(Timestamp(90_000_000)) };
    assert!(!needs(OpenHistory::next_attempt(failed, consented).history(), 90_000_000));
}

#[test]
fn a_repair_accepts_a_changed_unsafe_call_even_if_it_was_rejected() {
    let mut record = Record::default();
    record.attempt(&[price(), charge("5")], &status(402)).unwrap();
    record.open.repeated.clear();
    assert_eq!(record.open.look_up(&charge("6"), true), Ok(Lookup::Stored(1)));
    assert_eq!(record.open.look_up(&call("price", "other", true), true), Ok(Lookup::New));
}

#[test]
fn a_call_gets_a_new_key_only_after_a_refusal() {
    let kept =
        [failure(true), failure(false)].into_iter().chain([400, 401, 403, 409, 422].map(status));
    for (result, keeps_key) in kept.map(|result| (result, true)).chain([(status(402), false)]) {
        let mut record = retried(&result);
        record.attempt(&[charge("5")], &status(200)).unwrap();
        assert_eq!(record.sent.len(), 2);
        assert_eq!(record.sent[0] == record.sent[1], keeps_key, "{result:?}");
    }
}

#[test]
fn a_pinned_call_can_be_neither_changed_nor_renamed_nor_omitted() {
    for result in [status(201), status(302), failure(true)] {
        let changed = retried(&result).attempt(&[charge("6")], &status(200));
        assert_eq!(changed, Err(CallRejected::Changed(0)));
        let declared_safe = retried(&result).attempt(&[call("charge", "6", true)], &status(200));
        assert_eq!(declared_safe, Err(CallRejected::Changed(0)));
        let renamed = retried(&result).attempt(&[call("pay", "5", false)], &status(200));
        assert_eq!(renamed, Err(CallRejected::Omitted(0)));

        let mut record = retried(&result);
        record.attempt(&[price()], &status(200)).unwrap();
        assert_eq!(record.open.omitted().map(|call| call.name.as_str()), Some("charge"));
    }
}

#[test]
fn a_rejected_call_may_change() {
    let mut record = retried(&status(402));
    assert_eq!(record.open.omitted(), None);
    assert_eq!(record.attempt(&[charge("6")], &status(200)), Ok(()));
}

#[test]
fn an_operator_may_keep_or_forget_a_changed_call() {
    let mut kept = retried(&status(201));
    kept.redrive(Some(ChangedCalls::Keep));
    kept.retry();
    kept.attempt(&[charge("6")], &status(200)).unwrap();
    assert_eq!(kept.sent.len(), 1, "the choice lasts for all attempts of the redrive");
    kept.redrive(None);
    assert_eq!(kept.attempt(&[charge("6")], &status(200)), Err(CallRejected::Changed(0)));

    let mut forgotten = retried(&status(201));
    forgotten.redrive(Some(ChangedCalls::Forget));
    forgotten.attempt(&[charge("6")], &status(200)).unwrap();
    assert_ne!(forgotten.sent[0], forgotten.sent[1]);
}

#[test]
fn the_time_is_repeated_up_to_the_last_pinned_call() {
    let mut record = Record::default();
    let calls = [price(), charge("5"), call("receipt", "", true)];
    record.attempt(&calls, &status(200)).unwrap();
    assert_eq!(record.times, [0, 1, 2, 3]);

    record.retry();
    record.attempt(&calls, &status(200)).unwrap();
    assert_eq!(record.times, [0, 1, 103, 104]);
}

#[test]
fn a_new_version_may_add_a_safe_call_before_a_pinned_one() {
    let mut record = retried(&status(201));
    record.attempt(&[price(), charge("5")], &status(200)).unwrap();
    assert_eq!((record.sent.len(), &record.times[..2]), (2, &[0, 0][..]));
}

#[test]
fn names_and_the_number_of_calls_are_limited() {
    let attempt = |calls: &[HttpCall]| Record::default().attempt(calls, &status(200));
    assert_eq!(attempt(&[call("", "", true)]), Err(CallRejected::NameLength(0)));
    assert_eq!(attempt(&[price(), price()]), Err(CallRejected::RepeatedName("price".to_owned())));

    let pages: Vec<_> = (0..33).map(|page| call(&page.to_string(), "", true)).collect();
    assert_eq!(attempt(&pages[..32]), Ok(()));
    assert_eq!(attempt(&pages), Err(CallRejected::TooMany));
}

#[test]
fn a_call_that_differs_in_each_run_is_not_sent_forever() {
    let mut record = Record::default();
    for run in 0..SENT_IN_ATTEMPT_MAX {
        record.open.repeated.clear();
        record.attempt(&[call("price", &run.to_string(), true)], &status(200)).unwrap();
    }
    record.open.repeated.clear();
    let rejected = record.attempt(&[price()], &status(200));
    assert_eq!(rejected, Err(CallRejected::NeverRepeated("price".to_owned())));
    assert_eq!(record.open.history.calls.len(), 1);
}

#[test]
fn a_change_is_shown_where_it_begins() {
    let padding = "x".repeat(100);
    let sent = charge(&format!("{padding}5")).request;
    let now = charge(&format!("{padding}6")).request;
    let shown = "x".repeat(60);
    assert_eq!(
        describe_change(&sent, &now),
        format!("its body was `…{shown}5`, and is now `…{shown}6`")
    );

    let with_url = |url: &str| HttpOutput { url: url.to_owned(), ..sent.clone() };
    for changed in ["https://a/x?key=new-secret", "https://a/y?key=new-secret"] {
        let text = describe_change(&with_url("https://a/x?key=old-secret"), &with_url(changed));
        assert!(text.contains("URL") && !text.contains("secret"), "{text}");
    }
}

/// Part of the stored format: never change these values. They were computed with Python's `hashlib`.
#[test]
fn the_digest_of_a_call_matches_its_test_vector() {
    assert_eq!(hex::encode(digest(&charge("100").request).0), "4b1487e018b992358899aa1b");
}
