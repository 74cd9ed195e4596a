//! Appends at a fixed rate without waiting for responses, and measures the time until a consumer has each
//! record.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use common::Prng;
use hdrhistogram::Histogram;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::interval;

use crate::store::{Follow, Outcome};
use crate::usage::Usage;
use crate::{Options, value};

const INTERVAL: Duration = Duration::from_millis(1);
/// A record that takes longer counts as lost.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// When each record was sent that the consumer does not have yet.
type Sent = RefCell<VecDeque<Instant>>;

pub(crate) async fn run<S: Follow>(options: &Options) -> Result<Value> {
    let store = S::create(options).await?;
    let producer = Arc::new((store.connect(0).await?, store));
    let (sent, us) = (Sent::default(), RefCell::new(Histogram::new(3)?));
    let consume = producer.1.follow(|count| {
        (0..count).try_for_each(|_| {
            let since =
                sent.borrow_mut().pop_front().context("more records came than were sent")?;
            Ok(us.borrow_mut().record(since.elapsed().as_micros().try_into()?)?)
        })
    });
    let measure = async {
        produce(&producer, &sent, options.warm_up_seconds).await?;
        us.borrow_mut().reset();
        let before = Usage::read(&options.pids)?;
        produce(&producer, &sent, options.seconds).await?;
        Ok(Usage::read(&options.pids)?.since(&before).figures(&us.borrow(), 1, options.seconds))
    };
    tokio::select! {
        ended = consume => bail!("the consumer ended: {ended:?}"),
        figures = measure => figures,
    }
}

/// Returns once the consumer has every record.
async fn produce<S: Follow>(
    producer: &Arc<(S::Connection, S)>,
    sent: &Sent,
    seconds: f64,
) -> Result<()> {
    let (mut ticks, mut appends, mut prng) = (interval(INTERVAL), JoinSet::new(), Prng::new(0));
    for _ in 0..(seconds / INTERVAL.as_secs_f64()) as u64 {
        ticks.tick().await;
        let (producer, values) = (Arc::clone(producer), vec![value::random(&mut prng)]);
        sent.borrow_mut().push_back(Instant::now());
        appends.spawn(async move { producer.1.append(&producer.0, values).await });
    }
    let ended = Instant::now();
    while !sent.borrow().is_empty() && ended.elapsed() < WAIT_MAX {
        ticks.tick().await;
    }
    while let Some(outcome) = appends.join_next().await {
        ensure!(outcome?? == Outcome::Committed, "an append was refused");
    }
    ensure!(sent.borrow().is_empty(), "{} records did not arrive", sent.borrow().len());
    Ok(())
}
