//! Expired records, which no module gets, and delayed outputs.

use logmill_model::{Header, OnExpired, TopicPolicy};

use super::*;

fn with(name: &str, value: &str) -> Record {
    Record { headers: vec![Header::new(name, value.to_owned())], ..Record::default() }
}

#[tokio::test]
async fn no_module_gets_an_expired_record_and_its_topic_decides_what_happens_to_it() {
    for on_expired in OnExpired::ALL {
        let storage = MemoryStore::default();
        let bench = Bench::open(&storage);
        bench.prepare(0).await;
        let policy = TopicPolicy { on_expired, ..TopicPolicy::default() };
        let catalog = bench.db.views.catalog();
        let topic =
            TopicRecord { policy, ..(**catalog.topic(&"in".parse().unwrap()).unwrap()).clone() };
        let record = CatalogRecord::Topic("in".parse().unwrap(), Some(topic));
        bench.append(PartitionId::CATALOG, &[record.encode()]).await;
        bench
            .append(
                SOURCE,
                &[with("ttl", "0"), with("ttl", "1h"), with("ttl", "0"), with("a", "1")],
            )
            .await;
        let module = module(|_, _| Ok(Verdict::Done(vec![])));
        bench.run(&module, 4).await;
        let seen: Vec<_> = module.seen.lock().iter().map(|message| message.offset).collect();
        assert_eq!(seen, [Some(Offset(1)), Some(Offset(3))]);
        let counts = bench.db.views.cursor(LANE).unwrap().record.counts;
        let dead = bench.read(DEAD);
        let expected = if on_expired == OnExpired::Drop { (2, 2, 0) } else { (2, 0, 2) };
        assert_eq!((counts.done, counts.expired, counts.dead_lettered), expected);
        assert_eq!(dead.len() as u64, counts.dead_lettered);
        for record in dead {
            let dead_letter = DeadLetter::from_record(&record).unwrap();
            assert_eq!((dead_letter.reason.as_str(), dead_letter.attempts), ("expired", 0));
        }
        bench.close().await;
    }
}

#[tokio::test]
async fn a_delayed_output_waits_and_is_committed_with_the_outcome_of_its_input() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(3).await;
    let module = module(|offset, _| {
        let year = 365 * 24 * 3_600_000;
        // The call began before this reading of the clock, so the present would be in its future.
        let past = logmill_state::clock::now().minus_ms(600_000);
        let at = past.plus_ms([3_600_000, 0, year + 660_000][offset as usize]);
        let headers = vec![Header::new("a", "1")];
        let options = logmill_model::OutputOptions { deliver_at: Some(at), ..Default::default() };
        Ok(Verdict::Done(vec![Output { headers, options: options.boxed(), ..output(offset, 0) }]))
    });
    bench.run(&module, 3).await;
    let waiting = bench.db.views.schedules().pending(OUT.topic).collect::<Vec<_>>();
    assert_eq!(waiting.len(), 1);
    // The time of the second has passed, and that of the third is too late.
    let out = bench.read(OUT);
    assert_eq!((out.len(), &out[0].headers[..]), (1, &[Header::new("a", "1")][..]));
    let counts = bench.db.views.cursor(LANE).unwrap().record.counts;
    assert_eq!((counts.done, counts.outputs, counts.dead_lettered), (2, 2, 1));
    bench.close().await;
}
