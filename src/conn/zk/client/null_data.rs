//! Passes null data through the client crate, which would turn it into empty data.
//!
//! The client crate gets a placeholder instead of null. A tunnel exchanges the two in both directions, so
//! the placeholder never leaves this process.

use std::io;
use std::sync::{Arc, LazyLock};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use zkcells_wire::{ClientFrame, Dialogue, Response, ServerFrame, WireError, frame};

use super::traffic::Traffic;
use super::tunnel::BUFFER_SIZE;
use crate::model::{MultiOp, Op, Request, null};

/// Random bytes, which no node contains.
static PLACEHOLDER: LazyLock<Bytes> =
    LazyLock::new(|| Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes()));

/// Returns the write `request` with the placeholder instead of null.
pub(super) fn to_crate(request: &Request) -> Arc<Request> {
    let replace = |data: &mut Bytes| {
        if null::is_null(data) {
            *data = PLACEHOLDER.clone();
        }
    };
    let mut request = request.clone();
    match &mut request.op {
        Op::Create { data, .. } | Op::Set { data, .. } => replace(data),
        Op::Multi(ops) => {
            for op in ops {
                if let MultiOp::Create { data, .. } | MultiOp::Set { data, .. } = op {
                    replace(data);
                }
            }
        }
        _ => {}
    }
    Arc::new(request)
}

/// Returns `data`, or null for the placeholder.
pub(super) fn from_crate(data: Vec<u8>) -> Bytes {
    if data == *PLACEHOLDER { null::data() } else { data.into() }
}

/// Forwards frames in both directions until one side closes its connection.
pub(super) async fn relay(
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    traffic: &Traffic,
) -> io::Result<()> {
    let (from_client, to_client) = split(client);
    let (from_server, to_server) = split(server);
    let dialogue = Mutex::new(Dialogue::new());
    let dialogue = || dialogue.lock();
    let requests = forward(from_client, to_server, None, |payload| {
        let mut frame = dialogue().client(payload.clone())?;
        let ClientFrame::Request { request, .. } = &mut frame else { return Ok(payload) };
        Ok(if restore_null(request) > 0 { frame.encode() } else { payload })
    });
    let replies = forward(from_server, to_client, Some(traffic), |payload| {
        // The client crate decides whether an unusual reply is an error.
        let Ok(mut frame) = dialogue().server(payload.clone()) else { return Ok(payload) };
        let ServerFrame::Reply { result: Ok(response), .. } = &mut frame else {
            return Ok(payload);
        };
        Ok(if replace_null(response) > 0 { frame.encode() } else { payload })
    });
    tokio::select! {
        ended = requests => ended,
        ended = replies => ended,
    }
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    traffic: Option<&Traffic>,
    change: impl Fn(Bytes) -> Result<Bytes, WireError>,
) -> io::Result<()> {
    let mut input = BytesMut::new();
    loop {
        input.reserve(BUFFER_SIZE);
        if from.read_buf(&mut input).await? == 0 {
            return Ok(());
        }
        traffic.inspect(|traffic| traffic.record());
        let mut output = Vec::new();
        while let Some(payload) = frame::next(&mut input, frame::FROM_SERVER).transpose() {
            let payload = payload.and_then(&change).map_err(io::Error::other)?;
            output.extend_from_slice(&frame::framed(&payload));
        }
        to.write_all(&output).await?;
        to.flush().await?;
    }
}

/// Replaces placeholders with null, and returns their number.
fn restore_null(request: &mut zkcells_wire::Request) -> usize {
    use zkcells_wire::Request::{Create, Create2, CreateContainer, CreateTtl, Multi, SetData};
    match request {
        Create { data, .. }
        | Create2 { data, .. }
        | CreateContainer { data, .. }
        | CreateTtl { data, .. }
        | SetData { data, .. } => data.take_if(|data| *data == *PLACEHOLDER).is_some().into(),
        Multi { ops } => ops.0.iter_mut().map(restore_null).sum(),
        _ => 0,
    }
}

/// Replaces null with placeholders, and returns their number.
fn replace_null(response: &mut Response) -> usize {
    match response {
        Response::GetData { data: data @ None, .. } => {
            *data = Some(PLACEHOLDER.clone());
            1
        }
        Response::MultiRead { results } => results.0.iter_mut().flatten().map(replace_null).sum(),
        _ => 0,
    }
}
