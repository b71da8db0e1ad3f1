//! Encoding of multi and multi-read: each operation has a header, and a last header marks the end.

use bytes::{Bytes, BytesMut};

use super::code::{ErrorCode, OpCode};
use super::error::WireError;
use super::jute::JuteRecord;
use super::request::Request;
use super::response::Response;

/// The operation number in the last header, and in the header of a failed operation.
const NO_OP: i32 = -1;

/// The operations of a multi, or the reads of a multi-read.
///
/// Writes are `create`, `create2`, `createContainer`, `createTTL`, `delete`, `setData` and `check`;
/// reads are `getData` and `getChildren`. Servers reject a mix of both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MultiRequest(pub Vec<Request>);

/// The results of a multi or a multi-read, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MultiResult(pub Vec<Result<Response, ErrorCode>>);

/// Whether an operation can be part of a multi or multi-read.
fn is_allowed_in_multi(op: OpCode) -> bool {
    matches!(
        op,
        OpCode::Create
            | OpCode::Create2
            | OpCode::CreateContainer
            | OpCode::CreateTtl
            | OpCode::Delete
            | OpCode::SetData
            | OpCode::Check
            | OpCode::GetData
            | OpCode::GetChildren
    )
}

/// Decodes a header. Returns the operation that follows, or `None` at the end.
fn read_header(from: &mut Bytes) -> Result<Option<i32>, WireError> {
    let op = i32::read(from)?;
    let done = bool::read(from)?;
    let _error = i32::read(from)?;
    Ok((!done).then_some(op))
}

fn multi_opcode(number: i32) -> Result<OpCode, WireError> {
    let op = OpCode::try_from(number)?;
    if is_allowed_in_multi(op) { Ok(op) } else { Err(WireError::OpCode(number)) }
}

fn write_header(op: i32, done: bool, error: i32, to: &mut BytesMut) {
    op.write(to);
    done.write(to);
    error.write(to);
}

impl JuteRecord for MultiRequest {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        let mut ops = Vec::new();
        while let Some(op) = read_header(from)? {
            ops.push(Request::read(multi_opcode(op)?, from)?);
        }
        Ok(MultiRequest(ops))
    }

    fn write(&self, to: &mut BytesMut) {
        for op in &self.0 {
            write_header(op.op().number(), false, -1, to);
            op.write(to);
        }
        write_header(NO_OP, true, -1, to);
    }
}

impl JuteRecord for MultiResult {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        let mut results = Vec::new();
        while let Some(op) = read_header(from)? {
            results.push(match op {
                NO_OP => Err(ErrorCode::read(from)?),
                op => Ok(read_result(multi_opcode(op)?, from)?),
            });
        }
        Ok(MultiResult(results))
    }

    fn write(&self, to: &mut BytesMut) {
        for result in &self.0 {
            match result {
                Ok(response) => {
                    write_header(response.op().number(), false, 0, to);
                    // Unlike a single reply, this result has no stat.
                    if response.op() != OpCode::Check {
                        response.write(to);
                    }
                }
                Err(error) => {
                    write_header(NO_OP, false, error.0, to);
                    error.write(to);
                }
            }
        }
        write_header(NO_OP, true, -1, to);
    }
}

fn read_result(op: OpCode, from: &mut Bytes) -> Result<Response, WireError> {
    match op {
        OpCode::Check => Ok(Response::Check { stat: Default::default() }),
        op => Response::read(op, from),
    }
}
