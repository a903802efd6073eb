//! The payments of a run, and the balances that a correct ledger makes of them.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use crate::CLIENTS;

const CUSTOMERS: u64 = 1000;
/// The size of a payment's JSON, in bytes.
const PAYMENT_BYTES: usize = 140;
/// One in this many payments repeats an earlier one.
const DUPLICATE_EVERY: u64 = 100;

#[derive(Clone)]
pub(crate) struct Payment {
    /// When it is sent, after the start of the run.
    pub(crate) planned: Duration,
    /// The connection that sends it. A customer always uses the same one, which fixes the order of their balances.
    pub(crate) client: usize,
    pub(crate) customer: String,
    pub(crate) json: String,
}

pub(crate) struct Balance {
    pub(crate) cents: u64,
    /// The planned time of the payment that causes it.
    pub(crate) planned: Duration,
}

#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) payments: Vec<Payment>,
    /// The balances that each customer has yet to get, in order.
    balances: HashMap<String, VecDeque<Balance>>,
}

impl Plan {
    /// Plans `count` payments as a Poisson process with `rate` per second. Each `run` has its own customers and IDs.
    pub(crate) fn new(run: u64, rate: f64, count: usize) -> Self {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(run);
        let mut plan = Self::default();
        let mut planned = Duration::ZERO;
        for number in 0..count {
            let uniform = (random.next_u64() as f64 + 1.0) / 2_f64.powi(64);
            planned += Duration::from_secs_f64(-uniform.ln() / rate);

            if number > 0 && random.next_u64().is_multiple_of(DUPLICATE_EVERY) {
                let original = plan.payments[random.next_u64() as usize % number].clone();
                plan.payments.push(Payment { planned, ..original });
                continue;
            }
            let index = random.next_u64() % CUSTOMERS;
            let customer = format!("c{run:02}-{index:04}");
            let cents = 1 + random.next_u64() % 10_000;
            let json = to_json(&format!("pay-{run:02}-{number:08}"), &customer, cents);

            let balances = plan.balances.entry(customer.clone()).or_default();
            let before = balances.back().map_or(0, |last| last.cents);
            balances.push_back(Balance { cents: before + cents, planned });
            plan.payments.push(Payment {
                planned,
                client: index as usize % CLIENTS,
                customer,
                json,
            });
        }
        plan
    }

    pub(crate) fn balance_count(&self) -> usize {
        self.balances.values().map(VecDeque::len).sum()
    }

    /// Takes the balance that a customer must get next.
    pub(crate) fn next_balance(&mut self, customer: &str) -> Option<Balance> {
        self.balances.get_mut(customer)?.pop_front()
    }
}

fn to_json(id: &str, customer: &str, cents: u64) -> String {
    let head = format!(
        r#"{{"id":"{id}","customer":"{customer}","cents":{cents},"currency":"EUR","reference":""#
    );
    format!("{head:x<width$}\"}}", width = PAYMENT_BYTES - 2)
}
