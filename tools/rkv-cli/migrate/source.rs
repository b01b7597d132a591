//! What the source of a live import reports about its replication, in `INFO`.

use anyhow::{Context as _, anyhow};

use super::server::{Result, Server, info_field};

#[derive(Clone)]
pub struct Status(String);

impl Status {
    pub fn read(source: &mut Server) -> Result<Status> {
        Ok(Status(source.info().map_err(|error| anyhow!("the source: {error}"))?))
    }

    /// Like [`Status::read`], but fails if the source is known to lack writes.
    pub fn read_current(source: &mut Server) -> Result<Status> {
        let status = Status::read(source)?;
        status.doubt().map_or(Ok(status), |doubt| Err(anyhow!(doubt)))
    }

    /// Why the source may lack writes.
    pub fn doubt(&self) -> Option<String> {
        if self.field("master_failover_state").is_some_and(|state| state != "no-failover") {
            return Some("the source is in a failover; try again when that has ended".into());
        }
        if self.has("loading", "1") {
            return Some("the source is still loading its data; try again later".into());
        }
        let primary = self.primary().filter(|_| !self.has("master_link_status", "up"))?;
        Some(format!(
            "the source is a replica whose link to its primary {primary} is down, so it may lack \
             writes; repair the link, or import from the primary"
        ))
    }

    fn field(&self, name: &str) -> Option<&str> {
        info_field(&self.0, name)
    }

    fn required(&self, name: &str) -> Result<&str> {
        self.field(name).with_context(|| format!("the source's INFO has no {name}"))
    }

    fn has(&self, name: &str, value: &str) -> bool {
        self.field(name) == Some(value)
    }

    pub fn replication_id(&self) -> Result<&str> {
        self.required("master_replid")
    }

    pub fn offset(&self) -> Result<u64> {
        Ok(self.required("master_repl_offset")?.parse()?)
    }

    /// Values of which one changes with each client's write. An expiry or a ping changes none.
    pub fn write_marks(&self) -> [Option<&str>; 3] {
        let writes = self.field("rdb_changes_since_last_save").or(self.field("master_repl_offset"));
        [self.field("master_replid"), writes, self.field("rdb_last_save_time")]
    }

    /// The address of the source's primary, if the source is a replica.
    fn primary(&self) -> Option<String> {
        Some(format!("{}:{}", self.field("master_host")?, self.field("master_port")?))
    }

    /// A replica reports its link as up until a timeout, and does not forward its clients' writes.
    pub fn replica_warning(&self) -> Option<String> {
        let (primary, seconds) = (self.primary()?, self.field("master_last_io_seconds_ago")?);
        let local = match self.has("slave_read_only", "0") {
            true => ", and so are the writes of this replica's own clients",
            false => "",
        };
        Some(format!(
            "warning: the source is a replica that last heard from its primary {primary} \
             {seconds} s ago; writes that it has not received are not copied{local}. The \
             primary's URL works here too"
        ))
    }

    pub fn has_replicas(&self) -> bool {
        !self.has("connected_slaves", "0")
    }

    /// Whether an import at another replication ID may be about to continue with this server. An
    /// importer is a replica without a port.
    pub fn may_be_followed(&self, replication_id: &str) -> bool {
        self.has("master_replid2", replication_id)
            || self.0.lines().any(|line| line.starts_with("slave") && line.contains(",port=0,"))
    }

    /// Whether the source is waiting for its replicas before it exits.
    pub fn is_shutting_down(&self) -> bool {
        self.field("shutdown_in_milliseconds").is_some()
    }

    /// Whether the source is another process than it was, and has got no keys from a file or a
    /// primary. Redis 6 does not report that.
    pub fn has_restarted_empty(&self, earlier: &Status) -> bool {
        self.field("run_id") != earlier.field("run_id")
            && self.has("rdb_last_load_keys_loaded", "0")
            && self.has("aof_enabled", "0")
            && self.has("role", "master")
            && self.has("second_repl_offset", "-1")
    }

    /// Why the source has dropped a replica since `earlier`, with advice.
    pub fn cause_of_disconnect(&self, earlier: &Status) -> Option<&'static str> {
        let overflows = "client_output_buffer_limit_disconnections";
        if self.field("run_id") != earlier.field("run_id") {
            Some("the source has restarted")
        } else if self.field(overflows) != earlier.field(overflows) {
            Some(
                "the source's buffer for this replica has overflowed; raise its \
                 `client-output-buffer-limit replica`",
            )
        } else if self.has("rdb_last_bgsave_status", "err") {
            Some(
                "the source cannot save a snapshot; check its log, memory and disk, or set \
                 `repl-diskless-sync yes`",
            )
        } else {
            None
        }
    }
}
