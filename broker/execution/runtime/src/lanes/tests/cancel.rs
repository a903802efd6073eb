//! Stopping a lane waits neither for its module nor for those of others.

use std::sync::atomic::AtomicU32;
use std::sync::mpsc::sync_channel;

use super::claims::claiming;
use super::*;

#[tokio::test]
async fn a_canceled_call_costs_no_attempt_and_the_records_before_it_are_committed() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(4).await;
    let cancel = CancelFlag::default();
    let calls = Arc::new(AtomicU32::new(0));
    let canceled = cancel.clone();
    let counted = Arc::clone(&calls);
    let handlers = claiming(move |_, message| {
        assert_eq!(message.attempt, 1);
        if counted.fetch_add(1, Ordering::Relaxed) == 2 {
            while !canceled.is_canceled() {
                std::thread::yield_now();
            }
            return Ok(Called::Canceled);
        }
        Ok(Called::Verdict(Verdict::Done(vec![output(message.offset.unwrap().0, 0)])))
    });
    let lane = tokio::spawn(bench.lane_of(Arc::clone(&handlers)).run());
    until(|| calls.load(Ordering::Relaxed) == 3).await;
    bench.stop_lanes();
    cancel.cancel();
    soon(lane).await.unwrap();
    let cursor = bench.db.views.cursor(LANE).unwrap();
    assert_eq!((cursor.record.next, cursor.parked()), (Offset(2), 0));
    assert_eq!(cursor.record.counts, Counts { done: 2, outputs: 2, ..Counts::default() });

    bench.allow_lanes();
    bench.run_lane(bench.lane_of(handlers), 4).await;
    assert_eq!(bench.read(OUT).len(), 4);
    assert_eq!(calls.load(Ordering::Relaxed), 5);
    bench.close().await;
}

#[tokio::test]
async fn a_stopped_lane_does_not_wait_for_a_worker() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(1).await;
    let pool = &bench.workers.pool;
    let busy = Arc::new(AtomicUsize::new(0));
    let mut others = Vec::new();
    // The pool starts the jobs of idle deployments until twice as many run as there are cores.
    let slots = 2 * std::thread::available_parallelism().unwrap().get();
    for slot in 0..slots {
        let (end, ended) = sync_channel::<()>(0);
        let busy = Arc::clone(&busy);
        let job = move || {
            busy.fetch_add(1, Ordering::Relaxed);
            // Fails when the test drops the sender.
            let _ = ended.recv();
        };
        let payer = format!("other-{slot}").parse().unwrap();
        others.push((pool.begin(Some(payer), Urgency::Live, job).unwrap(), end));
    }
    until(|| busy.load(Ordering::Relaxed) == slots).await;
    let module = module(|_, _| Ok(Verdict::Done(vec![])));
    let lane = tokio::spawn(bench.lane(&module).run());
    until(|| bench.status.get().in_flight > 0).await;
    bench.stop_lanes();
    soon(lane).await.unwrap();
    assert_eq!(module.seen.lock().len(), 0);
    drop(others);
    bench.allow_lanes();
    bench.run(&module, 1).await;
    bench.close().await;
}
