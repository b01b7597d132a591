//! Exports traces as OTLP over HTTP from a thread. A slow or dead collector only loses spans.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::Clock;
use crate::config::Settings;
use crate::node::Trace;
use crate::proto::otlp::{self, Span};
use crate::types::Instant;

const QUEUED_TRACES: usize = 4096;
const BATCH_DELAY: Duration = Duration::from_millis(200);
const TIMEOUT_S: u64 = 5;

pub(super) struct Exporter {
    queue: SyncSender<Vec<Span>>,
    dropped: Arc<AtomicU64>,
}

impl Exporter {
    /// `None` if tracing is off. The thread exits when the exporter is dropped.
    pub fn start(settings: &Settings, dropped: u64) -> Option<Exporter> {
        let base = settings.trace_endpoint.as_ref()?.trim_end_matches('/');
        let url = format!("{}/v1/traces", base.trim_end_matches("/v1/traces"));
        let resource = [
            ("service.name", "raftkv".to_owned()),
            ("service.namespace", settings.cluster.name.clone()),
            ("service.instance.id", settings.id.to_string()),
        ];
        let (queue, traces) = mpsc::sync_channel(QUEUED_TRACES);
        let exporter = Exporter { queue, dropped: Arc::new(dropped.into()) };
        let dropped = Arc::clone(&exporter.dropped);
        let thread = std::thread::Builder::new()
            .name("tracing".to_owned())
            .spawn(move || post(&url, &resource, &traces, &dropped));
        thread.inspect_err(|error| log::error!("cannot start the tracing thread: {error}")).ok()?;
        Some(exporter)
    }

    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Queues traces whose replies were decided at `decided` and have just been written.
    pub fn export(&self, traces: Vec<Trace>, decided: Instant, clock: &Clock) {
        for trace in traces {
            let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let spans = trace.into_spans(decided, clock.now(), unix);
            let count = spans.len() as u64;
            if self.queue.try_send(spans).is_err() {
                self.dropped.fetch_add(count, Ordering::Relaxed);
            }
        }
    }
}

fn post(url: &str, resource: &[(&str, String)], traces: &Receiver<Vec<Span>>, dropped: &AtomicU64) {
    let mut was_failing = false;
    while let Ok(mut spans) = traces.recv() {
        std::thread::sleep(BATCH_DELAY);
        spans.extend(traces.try_iter().take(QUEUED_TRACES).flatten());
        let request = minreq::post(url)
            .with_header("Content-Type", "application/x-protobuf")
            .with_follow_redirects(false)
            .with_timeout(TIMEOUT_S);
        let problem = match request.with_body(otlp::encode(resource, &spans)).send_lazy() {
            Ok(response) if (200..300).contains(&response.status_code) => None,
            Ok(response) => Some(format!("status {}", response.status_code)),
            Err(error) => Some(error.to_string()),
        };
        if let Some(problem) = &problem {
            dropped.fetch_add(spans.len() as u64, Ordering::Relaxed);
            if !was_failing {
                log::warn!("dropping spans: export to {url} failed: {problem}");
            }
        }
        was_failing = problem.is_some();
    }
}
