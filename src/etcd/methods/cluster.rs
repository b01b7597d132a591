//! Logins, and the calls that describe the cluster.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use raftkv_config::Token;

use crate::call::{Command, Io};
use crate::messages::*;
use crate::{Code, Status};

/// The cluster does not store the token, so this only tries it.
pub(super) async fn authenticate(io: &Io) -> Result<(), Status> {
    let AuthenticateRequest { name, password } = io.request().await?;
    let token = Token::new(name.as_bytes(), password.as_bytes());
    let text = BASE64_URL_SAFE_NO_PAD.encode(token.as_bytes());
    let command = Command { token: Some(token), ..Command::new("LOGIN", &()) };
    io.run::<()>(command).await.map_err(|status| {
        if status == Status::INVALID_TOKEN { Status::LOGIN_FAILED } else { status }
    })?;
    io.send(&AuthenticateResponse { header: io.header(0), token: text });
    Ok(())
}

/// The token from `Authenticate` in a call's header.
pub fn token_of(header: &[u8]) -> Token {
    let text = header.strip_prefix(b"Bearer ").unwrap_or(header);
    Token::from_bytes(BASE64_URL_SAFE_NO_PAD.decode(text).unwrap_or_default())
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
