//! Requests about delayed records and cron entries.

use logmill_engine::Error;
use logmill_model::TopicName;
use logmill_wire::{Request, Response, ops};

use crate::broker::Session;

/// Returns when the changes of the request are durable.
pub(crate) async fn schedules(session: &Session, request: Request) -> Result<Response, Error> {
    use {Request as R, Response as A};
    let (engine, access) = (session.engine(), &session.access);
    Ok(match request {
        R::ScheduleCreate(ops::ScheduleCreate(request)) => {
            A::Schedule(engine.schedule(*request).await?)
        }
        R::ScheduleLs(ops::ScheduleLs { topic, max }) => {
            let max = usize::try_from(max).unwrap_or(usize::MAX);
            let is_asked = |name: &TopicName| topic.as_ref().is_none_or(|it| it == name);
            A::Schedules(engine.schedules(max, |name| is_asked(name) && access.sees(name)))
        }
        R::ScheduleDescribe(ops::ScheduleDescribe { id }) => {
            A::Delayed(Box::new(engine.delayed_record(id).await?))
        }
        R::ScheduleCancel(ops::ScheduleCancel { id }) => {
            A::Canceled(engine.cancel_schedule(id).await?)
        }
        R::CronCreate(ops::CronCreate(entry)) => {
            A::Cron(Box::new(engine.create_cron(*entry).await?))
        }
        R::CronLs(ops::CronLs) => {
            let mut crons = engine.crons();
            crons.retain(|it| access.sees(&it.entry.topic));
            A::Crons(crons)
        }
        R::CronDelete(ops::CronDelete { name }) => {
            engine.delete_cron(&name).await?;
            A::Done
        }
        _ => return Err(Error::Panicked("no handler knows the request")),
    })
}
