//! Workers survive bad jobs, outages and deployments. Each story runs with five attempts, and without a limit.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use zkcells::mirror::Mirror;
use zkcells::recipes::{Delivery, ItemState, NewItem, Queue};
use zkcells::{
    Auth, BoxError, ConnExt as _, GlobalConn, MemoryEnsemble, SessionOptions, Version, tree,
};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// How long a good job takes.
const JOB_TIME: Duration = Duration::from_millis(100);

/// A job of the old release.
#[derive(Deserialize)]
enum OldJob {
    Good(u32),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Job {
    Good(u32),
    Bad,
    /// A good job that the old release does not know.
    Newer(u32),
}

/// A queue and its workers, which each have their own session.
struct Service {
    ensemble: MemoryEnsemble,
    max_attempts: Option<u32>,
    workers: JoinSet<zkcells::Result<()>>,
    done: Done,
}

/// The numbers of the jobs that are done.
#[derive(Clone, Default)]
struct Done(Arc<Mutex<Vec<u32>>>);

impl Done {
    /// Does a good job, and fails for a bad one.
    async fn work(&self, job: Job) -> Result<(), BoxError> {
        sleep(JOB_TIME).await;
        let (Job::Good(number) | Job::Newer(number)) = job else { return Err("poison".into()) };
        self.0.lock().push(number);
        Ok(())
    }
}

impl Service {
    fn new(max_attempts: Option<u32>) -> Self {
        Service {
            ensemble: MemoryEnsemble::new(),
            max_attempts,
            workers: JoinSet::new(),
            done: Done::default(),
        }
    }

    fn client(&self) -> Queue {
        let queue = Queue::new(self.ensemble.connect(), "/q");
        match self.max_attempts {
            Some(max) => queue.with_max_attempts(max),
            None => queue,
        }
    }

    async fn put(&self, jobs: impl IntoIterator<Item = Job>) {
        let items = jobs.into_iter().map(|job| NewItem::json(&job).unwrap());
        self.client().put_all(items).await.unwrap();
    }

    fn start_worker<F>(&mut self, handler: impl Fn(Job, Delivery, Done) -> F + Send + 'static)
    where
        F: Future<Output = Result<(), BoxError>> + Send,
    {
        let queue = self.client();
        let done = self.done.clone();
        let handler = move |job, delivery| handler(job, delivery, done.clone());
        self.workers.spawn(async move { queue.run_json(pending(), handler).await });
    }

    fn start_old_worker(&mut self) {
        let queue = self.client();
        let done = self.done.clone();
        self.workers.spawn(async move {
            let handler = async |OldJob::Good(number), _| done.work(Job::Good(number)).await;
            queue.run_json(pending(), handler).await
        });
    }

    /// Checks that the jobs `0..count` are each done once within `limit`, and that all workers still run.
    async fn finishes(&mut self, count: u32, limit: Duration) {
        let start = Instant::now();
        while self.done.0.lock().len() < count as usize && start.elapsed() < limit {
            sleep(SECOND).await;
        }
        assert!(self.workers.try_join_next().is_none(), "a worker has ended");
        let mut done = self.done.0.lock().clone();
        println!("{} jobs in {:?}", done.len(), start.elapsed());
        done.sort_unstable();
        assert!(done.iter().copied().eq(0..count), "{} of {count} are done", done.len());
    }

    /// Returns the state and the attempts of each item that is left.
    async fn left(&self) -> Vec<(ItemState, Option<u32>)> {
        let items = self.client().list().await.unwrap();
        items.iter().map(|item| (item.state, item.attempts)).collect()
    }

    /// Checks that the only item is set aside if attempts are limited, and otherwise is still being retried.
    async fn has_only_a_bad_job(&self) {
        let [(state, attempts)] = self.left().await[..] else { panic!("{:?}", self.left().await) };
        match self.max_attempts {
            Some(_) => assert_eq!(state, ItemState::SetAside),
            None => assert!(attempts > Some(5), "{state:?} after {attempts:?} attempts"),
        }
    }
}

macro_rules! stories {
    ($($name:ident: $story:ident($($argument:expr),*);)*) => {
        $(mod $name {
            use super::*;

            #[tokio::test(start_paused = true)]
            async fn with_five_attempts() {
                $story(Service::new(Some(5)), $($argument),*).await;
            }

            #[tokio::test(start_paused = true)]
            async fn without_a_limit() {
                $story(Service::new(None), $($argument),*).await;
            }
        })*
    };
}

stories! {
    a_job_that_fails_ends_no_worker: bad_job(Failure::Error);
    a_job_that_panics_ends_no_worker: bad_job(Failure::Panic);
    a_panic_before_the_first_poll_ends_no_worker: bad_job(Failure::PanicInCall);
    a_clone_keeps_no_claim_after_an_error: leaked_delivery(Ending::Error);
    a_clone_keeps_no_claim_after_a_panic: leaked_delivery(Ending::Panic);
    a_clone_keeps_no_claim_after_an_abort: leaked_delivery(Ending::Abort);
    jobs_outlast_an_outage_of_20_seconds: database_outage(20, 20 * SECOND);
    a_backlog_outlasts_an_outage_of_20_seconds: database_outage(200, 20 * SECOND);
    jobs_outlast_an_outage_of_5_minutes: database_outage(20, 5 * MINUTE);
    jobs_outlast_an_outage_of_30_minutes: database_outage(20, 30 * MINUTE);
    global_writes_outlast_the_outage_of_a_site: site_outage();
    new_workers_run_at_full_speed: deployment(0);
    an_old_worker_does_not_slow_new_ones: deployment(1);
    many_old_workers_do_not_slow_new_ones: deployment(4);
    newer_jobs_wait_for_the_first_new_worker: late_deployment();
    jobs_pass_no_stuck_job: stuck_jobs(0, 110 * SECOND);
    jobs_pass_one_stuck_job: stuck_jobs(1, 250 * SECOND);
    jobs_pass_two_stuck_jobs: stuck_jobs(2, 250 * SECOND);
    jobs_pass_twenty_stuck_jobs: stuck_jobs(20, 700 * SECOND);
    jobs_pass_a_hundred_poisoned_jobs: poisoned_jobs();
    a_long_job_outlasts_stops_with_an_error: restarts(Ending::Error);
    a_long_job_outlasts_stops_with_a_panic: restarts(Ending::Panic);
}

#[derive(Clone, Copy)]
enum Failure {
    Error,
    Panic,
    /// The handler panics before it has returned its future.
    PanicInCall,
}

async fn bad_job(mut service: Service, failure: Failure) {
    service.put([Job::Bad]).await;
    for _ in 0..8 {
        service.start_worker(move |job, _, done| {
            assert!(!matches!((job, failure), (Job::Bad, Failure::PanicInCall)), "a bad job");
            async move {
                let result = done.work(job).await;
                assert!(result.is_ok() || matches!(failure, Failure::Error), "a bad job");
                result
            }
        });
    }
    sleep(HOUR).await;
    service.put((0..80).map(Job::Good)).await;
    service.finishes(80, 10 * SECOND).await;
    service.has_only_a_bad_job().await;
}

/// How a handler ends.
#[derive(Clone, Copy)]
enum Ending {
    Error,
    Panic,
    /// The worker's task is aborted.
    Abort,
}

impl Ending {
    async fn happen(self) -> Result<(), BoxError> {
        match self {
            Ending::Error => Err("interrupted".into()),
            Ending::Panic => panic!("interrupted"),
            Ending::Abort => pending().await,
        }
    }
}

async fn leaked_delivery(mut service: Service, ending: Ending) {
    service.put([Job::Good(0)]).await;
    let leaked = Arc::new(Mutex::new(Vec::new()));
    let clones = leaked.clone();
    service.start_worker(move |_, delivery, _| {
        clones.lock().push(delivery);
        ending.happen()
    });
    sleep(JOB_TIME).await;
    service.workers.shutdown().await;
    service.start_worker(async |job, _, done| done.work(job).await);
    service.finishes(1, MINUTE).await;
    let [clone] = &leaked.lock()[..] else { panic!("the job was not delivered once") };
    assert!(!clone.is_valid());
}

async fn database_outage(mut service: Service, jobs: u32, outage: Duration) {
    service.put((0..jobs).map(Job::Good)).await;
    let recovery = Instant::now() + outage;
    service.start_worker(move |job, _, done| async move {
        if Instant::now() < recovery {
            return Err("the database refuses connections".into());
        }
        done.work(job).await
    });
    service.finishes(jobs, HOUR).await;
    assert_eq!(service.left().await, []);
}

async fn site_outage(mut service: Service) {
    let global = MemoryEnsemble::new();
    tree::ensure_path(&global.connect(), "/config").await.unwrap();
    let site = MemoryEnsemble::new();
    let target =
        site.connect_with(SessionOptions::default().with_auth(Auth::digest("mirror", "x")));
    let mirror = Mirror::start(global.connect(), "/config", target.clone(), "/config").unwrap();
    mirror.ready().await.unwrap();
    let copy = site.connect();
    let conn = GlobalConn::new(global.connect(), "/config", [(copy.clone(), "/config")]).unwrap();
    let conn = Arc::new(conn);
    target.lose_connection();
    copy.lose_connection();
    service.put((0..2).map(Job::Good)).await;
    service.start_worker(move |job, _, done| {
        let conn = conn.clone();
        async move {
            conn.set("/config", "new", Version::Any).await?;
            done.work(job).await
        }
    });
    sleep(5 * MINUTE).await;
    assert!(service.done.0.lock().is_empty(), "the outage has failed no write");
    target.accept();
    copy.accept();
    service.finishes(2, HOUR).await;
}

async fn deployment(mut service: Service, old_workers: usize) {
    for _ in 0..old_workers {
        service.start_old_worker();
    }
    for _ in 0..2 {
        service.start_worker(async |job, delivery, done| {
            assert_eq!(delivery.attempt(), Some(1));
            done.work(job).await
        });
    }
    sleep(MINUTE).await;
    service.put((0..200).map(Job::Newer)).await;
    service.finishes(200, 15 * SECOND).await;
    assert_eq!(service.left().await, []);
}

async fn late_deployment(mut service: Service) {
    service.start_old_worker();
    service.start_old_worker();
    service.put([Job::Newer(1), Job::Good(0)]).await;
    service.finishes(1, 5 * SECOND).await;
    let waiting = service.client().list().await.unwrap();
    sleep(HOUR).await;
    assert_eq!(service.client().list().await.unwrap(), waiting, "a worker has taken it again");
    assert_eq!(service.left().await, [(ItemState::Ready, Some(0))]);
    service.start_worker(async |job, _, done| done.work(job).await);
    service.finishes(2, SECOND).await;
}

async fn stuck_jobs(mut service: Service, stuck: usize, limit: Duration) {
    service.put(vec![Job::Bad; stuck]).await;
    service.put((0..1000).map(Job::Good)).await;
    let other_cell = MemoryEnsemble::new().connect();
    other_cell.lose_connection();
    service.start_worker(move |job, _, done| {
        let other_cell = other_cell.clone();
        async move {
            if matches!(job, Job::Bad) {
                other_cell.get("/").await?;
            }
            done.work(job).await
        }
    });
    service.finishes(1000, limit).await;
    let left = service.left().await;
    assert_eq!(left.iter().filter(|(state, _)| *state != ItemState::SetAside).count(), stuck);
}

async fn poisoned_jobs(mut service: Service) {
    service.put([Job::Bad; 100]).await;
    service.put((0..1000).map(Job::Good)).await;
    service.start_worker(async |job, _, done| done.work(job).await);
    service.finishes(1000, 220 * SECOND).await;
}

async fn restarts(mut service: Service, ending: Ending) {
    service.put([Job::Good(0)]).await;
    for _ in 0..6 {
        let queue = service.client();
        let run = queue.run(sleep(MINUTE), async |delivery| {
            delivery.stopped().await;
            ending.happen().await
        });
        timeout(2 * MINUTE, run).await.unwrap().unwrap();
        sleep(SECOND).await;
        assert_eq!(service.left().await, [(ItemState::Ready, Some(0))]);
    }
    service.start_worker(async |job, _, done| done.work(job).await);
    service.finishes(1, SECOND).await;
}
