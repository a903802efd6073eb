//! The payer charges at a bank that ignores keys or forgets them, while its broker crashes, stays down
//! and is restored from backups. An operator redrives, but never consents to repeat a call.
//!
//! The invariant is that the bank books each payment at most once.

use logmill_model::{FailureReason, IdempotencyScope, ShardId, partition_of_key};
use logmill_tests::DataDir;
use logmill_wire::ops;

use super::super::events::cover;
use super::{ACCOUNTS, Checked, Driver, LANES, PAYMENTS, Run, Spread, drive};

const STEPS: usize = 30;
const MEMORY_MS: u64 = 60_000;
const EVENTS: [&str; 4] = ["crash during a call", "restore", "redrive", "call-uncertain"];

#[test]
fn a_bank_that_ignores_or_forgets_keys_books_no_payment_twice() {
    let report = cover("restored calls", 2, &EVENTS, |seed, events| {
        drive(seed, 1, async |driver: &mut Driver| {
            let (rule, memory_ms) =
                if seed % 2 == 0 { ("never", 0) } else { ("header:Idempotency-Key,1m", MEMORY_MS) };
            let start = Run::start(driver, events, IdempotencyScope::Key, rule.parse().unwrap());
            let mut run = Box::pin(start).await?;
            run.bank.books().memory_ms = memory_ms;
            run.bank.books().is_failing = true;
            Box::pin(run.with_restores()).await
        })
    });
    assert!(report.is_ok(), "{}", report.unwrap_err());
}

impl Run<'_> {
    async fn with_restores(&mut self) -> Checked {
        let mut backup = None;
        for _ in 0..STEPS {
            Box::pin(self.produce_new()).await?;
            match (self.driver.rng.between(0, 5), &backup) {
                (0, _) | (1, None) => backup = Some(Box::pin(self.back_up()).await?),
                (1, Some(repository)) => Box::pin(self.go_down(Some(repository))).await?,
                (2, _) => Box::pin(self.go_down(None)).await?,
                (3, _) => Box::pin(self.redrive_without_consent()).await?,
                _ => {}
            }
            for _ in 0..self.driver.rng.between(0, 12) {
                self.driver.tick().await;
            }
            self.check_booked_once()?;
        }
        self.settle().await?;
        self.check_booked_once()
    }

    /// Produces two payments. None repeats another, since a restore may have lost that one's claim.
    async fn produce_new(&mut self) -> Checked {
        for _ in 0..2 {
            let (id, account) = (self.accounts.len(), self.driver.rng.between(1, ACCOUNTS));
            self.accounts.push(account);
            let key = format!("account-{account}");
            let partition = partition_of_key(key.as_bytes(), LANES);
            self.store(PAYMENTS, Spread(0), partition, key, format!("{id} 100")).await?;
        }
        Ok(())
    }

    async fn back_up(&mut self) -> Checked<DataDir> {
        self.driver.history.push("back up".to_owned());
        let repository = DataDir::new();
        let to = Some(repository.path().display().to_string());
        self.driver.call(ops::Backup { to, keep: None, verify_all: false }).await?;
        Ok(repository)
    }

    /// Kills the broker, and starts it after a while: on its own data, or restored from a repository.
    async fn go_down(&mut self, repository: Option<&DataDir>) -> Checked {
        let (down_ms, seed) = (self.driver.rng.between(0, 2 * MEMORY_MS), self.driver.rng.number());
        self.driver
            .history
            .push(format!("down for {down_ms} ms, restored {}", repository.is_some()));
        self.count_if_calling("crash during a call");
        self.driver.kill(ShardId::CONTROLLER, Some(seed)).await;
        if let Some(repository) = repository {
            self.events.count("restore");
            self.driver.machines[0].restore(DataDir::held_from(repository.path()).path());
        }
        self.driver.clock.advance(down_ms).await;
        self.driver.start_all().await?;
        self.driver.call(ops::Release { original_was_idle: false }).await
    }

    async fn redrive_without_consent(&mut self) -> Checked {
        for letter in self.open_letters().await? {
            if letter.reason == FailureReason::CallUncertain {
                self.events.count("call-uncertain");
            }
            // The broker may refuse. Only the bank's books decide whether it should have.
            let refusal = self.redrive(&letter).await.err();
            self.driver.history.extend(refusal.map(|refusal| refusal.to_string()));
        }
        Ok(())
    }
}
