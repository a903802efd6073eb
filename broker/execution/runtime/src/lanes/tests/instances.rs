//! The lanes of a version share their instances, and start one at a time.

use super::*;

/// Checks that no other lane could begin a start while it creates an instance.
struct ExclusiveStarts {
    scripts: Scripts,
    instances: Arc<IdleInstances<Box<dyn Handler>>>,
}

impl HandlerFactory for ExclusiveStarts {
    fn instantiate(&self, call: CallContext<'_>) -> Result<Box<dyn Handler>, Failure> {
        assert!(self.instances.try_start().is_none(), "another lane could start an instance too");
        self.scripts.instantiate(call)
    }
}

#[tokio::test]
async fn a_lane_holds_the_permit_while_it_starts_an_instance() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(1).await;
    let instances = Arc::<IdleInstances<_>>::default();
    let scripts = Scripts(module(|_, _| Ok(Verdict::Done(vec![]))));
    let starts = ExclusiveStarts { scripts, instances: Arc::clone(&instances) };
    let mut lane = bench.lane_of(Arc::new(starts));
    Arc::get_mut(&mut lane.context).unwrap().instances = Arc::clone(&instances);

    assert!(lane.handle().await.is_continue());
    assert!(instances.try_start().is_some(), "the start has ended");
    drop(lane);
    bench.close().await;
}

#[tokio::test]
async fn a_lane_starts_no_instance_while_another_lane_does() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(1).await;
    let module = module(|_, _| Ok(Verdict::Done(vec![])));
    let mut lane = bench.lane(&module);
    let context = Arc::clone(&lane.context);
    let other_start = context.instances.try_start().unwrap();

    assert!(lane.wait_for_instance().now_or_never().is_none());

    // The other start may also begin after the lane has looked. That is no error.
    let Continue(batches) = lane.read(&[]).await else { panic!("the read was interrupted") };
    assert!(lane.handle_batches(batches).await.is_continue());
    assert_eq!(module.instances.load(Ordering::Relaxed), 0);

    drop((other_start, lane));
    bench.run(&module, 1).await;
    bench.close().await;
}

#[tokio::test]
async fn the_retries_of_a_record_that_traps_leave_the_idle_instances_alone() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(1).await;
    let module = module(|_, _| Err(trap()));
    let lane = bench.lane(&module);
    let instances = Arc::clone(&lane.context.instances);
    for _ in 0..2 {
        let idle = Box::new(ScriptedInstance(Arc::clone(&module)));
        instances.put(instances.new_slot(), Some(idle));
    }

    bench.run_lane(lane, 1).await;
    assert_eq!(module.seen.lock().len(), MAX_ATTEMPTS as usize);
    assert!(instances.take().1.is_some(), "only the first attempt has taken an idle instance");
    bench.close().await;
}
