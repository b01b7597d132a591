//! Logins, and the calls that describe the cluster.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};

use crate::call::{Command, Io};
use crate::messages::*;
use crate::{Code, Status};

/// A token encodes the credentials, and each request checks them again. It therefore works on every
/// node, and stops working when the password changes.
pub(super) async fn authenticate(io: &Io) -> Result<(), Status> {
    let AuthenticateRequest { name, password } = io.request().await?;
    let credentials = format!("{name}:{password}").into_bytes();
    let token = BASE64_URL_SAFE_NO_PAD.encode(&credentials);
    let command = Command { credentials: Some(credentials), ..Command::new("LOGIN", &()) };
    io.run::<()>(command).await.map_err(|status| {
        if status == Status::INVALID_TOKEN { Status::LOGIN_FAILED } else { status }
    })?;
    io.send(&AuthenticateResponse { header: io.header(0), token });
    Ok(())
}

impl Command {
    /// The `user:password` of a token from `Authenticate`. Any other token has an empty password.
    pub fn credentials_of(token: &[u8]) -> Vec<u8> {
        let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
        BASE64_URL_SAFE_NO_PAD.decode(token).unwrap_or_default()
    }
}

async fn report(io: &Io) -> Result<(StatusResponse, Report), Status> {
    let mut report: Report = io.run(Command::new("STATUS", &())).await?;
    let mut status = report.status.take().unwrap_or_default();
    io.identify(&mut status.header);
    Ok((status, report))
}

pub(super) async fn status(io: &Io) -> Result<(), Status> {
    io.request::<Empty>().await?;
    report(io).await.map(|(status, _)| io.send(&status))
}

pub(super) async fn members(io: &Io) -> Result<(), Status> {
    io.request::<Empty>().await?;
    let (StatusResponse { header, .. }, Report { members, .. }) = report(io).await?;
    io.send(&MemberListResponse { header, members });
    Ok(())
}

/// An alarm lasts as long as its cause, so a client can neither raise nor clear one.
pub(super) async fn alarm(io: &Io) -> Result<(), Status> {
    let request: AlarmRequest = io.request().await?;
    let (StatusResponse { header, .. }, Report { mut alarms, .. }) = report(io).await?;
    alarms.retain(|it| [alarm::NONE, it.alarm].contains(&request.alarm));
    if request.action == alarm_action::ACTIVATE
        || request.action == alarm_action::DEACTIVATE && !alarms.is_empty()
    {
        let message = "raftkv raises and clears alarms by itself; see rkv-cli status";
        return Err(Status::new(Code::Unimplemented, message));
    }
    io.send(&AlarmResponse { header, alarms });
    Ok(())
}

/// Nodes return free memory and disk space by themselves.
pub(super) async fn defragment(io: &Io) -> Result<(), Status> {
    io.request::<Empty>().await?;
    report(io).await.map(|(status, _)| io.send(&HeaderResponse { header: status.header }))
}
