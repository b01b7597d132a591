//! Runs a node: bind, recover, serve and shut down.
//!
//! This is the only place that draws the node's random seed. It also installs the panic hook, which
//! exits the process so that nothing is acknowledged after a failed assertion.

use std::cell::Cell;
use std::net::ToSocketAddrs as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;

use anyhow::{Context as _, Result, anyhow, bail};
use log::{info, warn};
use raftkv_base::limits;
use raftkv_config::Settings;
use raftkv_kv::panic_site::Site;
use raftkv_server::{Ended, LoopError, PanicFile, Server};
use raftkv_storage::{Storage, StorageError};
use raftkv_sys::allocator;
use raftkv_sys::pages::StorePages;
use raftkv_sys::process::{exit_with_parent, raise_open_files};
use raftkv_sys::service::notify_ready;
use rand::TryRng as _;
use rand::rngs::SysRng;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_shutdown;

use super::arguments::{Arguments, NodeArguments};
use super::{
    FAULT, USAGE, data_dir, fail, fail_with, journal, log_queue, storage_options, with_causes,
};

thread_local! {
    /// Where a panic of the event loop's thread is recorded.
    static PANIC_FILE: Cell<Option<PanicFile>> = const { Cell::new(None) };
}

/// Runs a node until it is told to stop.
pub fn run(arguments: &Arguments) -> ExitCode {
    let claim = |config| data_dir::claim(&arguments.node, &config).map(|()| config);
    let mut config = match arguments.node.load().and_then(claim) {
        Ok(config) => config,
        Err(problem) => return fail_with(USAGE, &problem),
    };
    if let Err(problem) = journal::start(&config) {
        return fail_with(USAGE, &problem);
    }
    exit_on_panic(config.log.file.is_some());
    allocator::keep_freed();
    StorePages::serve_this_thread();
    if let Some(parent) = arguments.end_with_parent
        && !exit_with_parent(parent)
    {
        return fail(FAULT, "the parent process has already exited");
    }
    config.limits.max_clients = allow_clients(config.limits.max_clients);
    info!("raftkvd {} starting, process {}", env!("CARGO_PKG_VERSION"), std::process::id());
    config.awaits_restore = super::snapshot::awaiting::check(&config.data_dir);
    let exit_on_signal = match install_signal_handlers() {
        Ok(exit_on_signal) => exit_on_signal,
        Err(error) => return fail(FAULT, &format!("signals: {error}")),
    };
    // Restarting quarantines an outdated copy and creates a new incarnation, so the loop ends.
    let ended = loop {
        match serve(&config, &arguments.node, &exit_on_signal) {
            Ok(Ended::OldCopy) => info!("restarting to quarantine the outdated data directory"),
            ended => break ended,
        }
    };
    match ended {
        Ok(_) => {
            info!("ended");
            journal::finish(None);
            ExitCode::SUCCESS
        }
        Err(problem) => {
            let problem = with_causes(&problem);
            log::error!("{problem}");
            journal::finish(config.log.file.is_some().then_some(problem));
            ExitCode::from(FAULT)
        }
    }
}

/// Makes SIGTERM and SIGINT exit immediately while the returned flag is set, which is before and
/// after the event loop runs. Startup can be slow and is safe to interrupt. Without a handler, PID
/// 1 in a container would ignore these signals.
fn install_signal_handlers() -> std::io::Result<Arc<AtomicBool>> {
    let exit_on_signal = Arc::new(AtomicBool::new(true));
    for signal in [SIGTERM, SIGINT] {
        // The status that a shell reports for this signal.
        register_conditional_shutdown(signal, 128 + signal, Arc::clone(&exit_on_signal))?;
    }
    // A reload request during recovery must not kill the process.
    signal_hook::flag::register(signal_hook::consts::SIGUSR1, Arc::default())?;
    Ok(exit_on_signal)
}

/// Binds first, so that a bind failure leaves the data untouched, then recovers and runs the loop.
fn serve(
    config: &Settings,
    arguments: &NodeArguments,
    exit_on_signal: &AtomicBool,
) -> Result<Ended> {
    exit_on_signal.store(true, Ordering::Relaxed);
    if config.data_dir.is_file() {
        bail!("data_dir: {} is a file", config.data_dir.display());
    }

    let seed = SysRng.try_next_u64().context("system randomness is unavailable")?;
    wait_for_own_names(config);
    let (file, arguments) = (arguments.config.as_deref(), arguments.clone());
    let loader = Box::new(move || arguments.load().map_err(|error| with_causes(&error)));
    let server = Server::open(
        (config, file),
        &storage_options(config),
        seed,
        loader,
        log_queue::dropped_lines,
    );
    if server.is_ok() {
        let _usually_missing = std::fs::remove_file(config.data_dir.join(super::readdress::ORIGIN));
    }
    // Ready means listening. Waiting for a quorum would block the first node of a cluster.
    if server.is_ok()
        && let Err(error) = notify_ready()
    {
        warn!("cannot notify systemd: {error}");
    }
    // From here on, the event loop handles stop signals.
    exit_on_signal.store(false, Ordering::Relaxed);
    let ended = server.and_then(|server| {
        PANIC_FILE.set(server.panic_file());
        server.run()
    });
    let (ended, storage) = ended.map_err(|error| anyhow!(describe_loop_error(config, &error)))?;
    exit_on_signal.store(true, Ordering::Relaxed);
    close(storage)?;
    if ended == Ended::Stopped {
        info!("stopped");
    }
    Ok(ended)
}

/// A container's DNS record can appear after its process has started.
fn wait_for_own_names(config: &Settings) {
    for (address, key) in [config.peer_listen(), config.client_listen()] {
        for attempt in 0_u64.. {
            let Err(error) = address.to_socket_addrs() else { break };
            if attempt % 60 == 0 {
                warn!("{key}: cannot resolve {address}: {error}; retrying");
            }
            thread::sleep(std::time::Duration::from_millis(500));
        }
    }
}

/// Closes the storage. If the disk hangs, exits the process as if it had been killed.
fn close(storage: Storage) -> Result<(), StorageError> {
    let (closed, close_done) = mpsc::channel::<()>();
    // If the watchdog thread cannot be spawned, closing has no timeout.
    let _watchdog = thread::Builder::new().name("stop".to_owned()).spawn(move || {
        if close_done.recv_timeout(limits::STOP_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            log::error!(
                "disk unresponsive for {} s: exiting as after a crash; no acknowledged \
                 write is lost",
                limits::STOP_TIMEOUT.as_secs()
            );
            journal::finish(None);
            std::process::exit(i32::from(FAULT));
        }
    });
    let result = storage.close();
    drop(closed);
    result
}

/// Formats `error` as one line. A bind error is prefixed with the key that set the address.
fn describe_loop_error(config: &Settings, error: &LoopError) -> String {
    let keys = [
        config.client_listen(),
        config.peer_listen(),
        (config.http_listen().unwrap_or_default(), "http"),
    ];
    if let LoopError::Bind { address, .. } = error
        && let Some((_, key)) = keys.iter().find(|(configured, _)| configured == address)
    {
        return format!("{key}: {error}");
    }
    error.to_string()
}

/// Exits immediately on a panic, because any further work would rest on a broken invariant.
pub fn exit_on_panic(log_too: bool) {
    std::panic::set_hook(Box::new(move |panic| {
        let backtrace = std::backtrace::Backtrace::capture();
        let mut report = panic.to_string();
        if let Some(site) = Site::current() {
            // A formatted message may quote the client's data.
            if !panic.payload().is::<&str>() {
                report.truncate(report.find(['`', '"', '\'', '[']).unwrap_or(report.len()));
            }
            report += &format!("\nthe node panicked while {site}");
            if let Some(Err(error)) = PANIC_FILE.take().map(|file| file.record(site)) {
                report += &format!("\ncannot record the panic in the data directory: {error}");
            }
        }
        if log_too {
            log::error!("{report}");
        }
        journal::finish(Some(format!("{report}\n{backtrace}")));
        std::process::exit(i32::from(FAULT));
    }));
}

/// Raises the limit on open files and returns how many clients fit within it. Accepting more could
/// leave no descriptor for the next log segment, which is fatal. Recovering a log with many
/// segments can need more descriptors than the clients do.
fn allow_clients(max_clients: usize) -> usize {
    let needed = max_clients as u64 + limits::SPARE_DESCRIPTORS;
    let Some(allowed) = raise_open_files(needed) else {
        return max_clients;
    };
    if allowed >= needed {
        return max_clients;
    }
    // With a very low limit, reserve half of the descriptors for the node itself.
    let spare = limits::SPARE_DESCRIPTORS.min(allowed / 2);
    let client_limit = usize::try_from(allowed - spare).unwrap_or(usize::MAX).min(max_clients);
    warn!(
        "limits.max_clients is {max_clients}, but the system allows this process {allowed} open \
         files, and {needed} are needed: accepting at most {client_limit} clients; raise ulimit -n"
    );
    client_limit
}
