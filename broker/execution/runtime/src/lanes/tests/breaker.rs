//! A module that fails on every record is paused before its whole topic becomes dead letters.

use super::*;

#[tokio::test]
async fn a_module_that_fails_on_every_record_is_paused_after_twenty_dead_letters() {
    let storage = MemoryStore::default();
    let mut bench = Bench::open(&storage);
    bench.prepare(60).await;
    let lane = tokio::spawn(bench.lane(&module(|_, _| Err(trap()))).run());
    let pause = soon(bench.pauses.recv()).await.unwrap();
    assert_eq!((pause.deployment.as_str(), pause.version), ("scripted", 1));
    assert!(pause.reason.contains("20 records in a row"), "{}", pause.reason);
    let cursor = bench.db.views.cursor(LANE).unwrap();
    assert_eq!((cursor.low_watermark(), cursor.record.counts.dead_lettered), (Offset(20), 20));
    bench.stop_lanes();
    soon(lane).await.unwrap();
    assert_eq!(bench.read(DEAD).len(), 20);
    bench.close().await;
}

#[tokio::test]
async fn one_handled_record_in_twenty_keeps_a_module_running() {
    let storage = MemoryStore::default();
    let mut bench = Bench::open(&storage);
    bench.prepare(60).await;
    let mostly =
        |offset, _| if offset % 20 == 19 { Ok(Verdict::Done(vec![])) } else { Err(trap()) };
    bench.run(&module(mostly), 60).await;
    let counts = bench.db.views.cursor(LANE).unwrap().record.counts;
    assert_eq!((counts.done, counts.dead_lettered), (3, 57));
    assert!(bench.pauses.try_recv().is_err(), "no pause is requested");
    bench.close().await;
}
