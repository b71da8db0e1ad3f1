//! Translates between the paths of a test, such as `/nyc/a`, and those that a client sends to its port.

use zkcells_wire::{MultiResult, Request, Response};

/// Pairs of a path of the test and the same path at a port.
#[derive(Clone, Debug)]
pub struct Spelling(pub Vec<(String, String)>);

impl Spelling {
    pub fn to_port(&self, request: &Request) -> Request {
        let mut request = request.clone();
        for path in paths_of(&mut request) {
            replace_prefix(path, self.0.iter().map(|(test, port)| (test, port)));
        }
        request
    }

    /// Translates a path that a port has sent.
    pub fn restore(&self, path: &mut String) {
        let is_known = replace_prefix(path, self.0.iter().map(|(test, port)| (port, test)));
        // A path that the gateway forgot to translate must not pass as a path of the test.
        if !is_known && path.starts_with('/') {
            path.insert_str(0, "untranslated:");
        }
    }

    pub fn restore_response(&self, response: &mut Response) {
        match response {
            Response::Create { path }
            | Response::Create2 { path, .. }
            | Response::CreateContainer { path, .. }
            | Response::CreateTtl { path, .. }
            | Response::Sync { path } => self.restore(path),
            Response::GetEphemerals { paths } => {
                paths.iter_mut().for_each(|path| self.restore(path));
            }
            Response::Multi { results: MultiResult(results) } => {
                results.iter_mut().flatten().for_each(|result| self.restore_response(result));
            }
            _ => {}
        }
    }
}

/// Applies the first pair that matches. Returns whether there was one.
fn replace_prefix<'a>(
    path: &mut String,
    mut pairs: impl Iterator<Item = (&'a String, &'a String)>,
) -> bool {
    let Some((from, to)) = pairs.find(|(from, _)| path.starts_with(*from)) else { return false };
    path.replace_range(..from.len(), to);
    true
}

/// Returns all paths in `request`.
pub fn paths_of(request: &mut Request) -> Vec<&mut String> {
    match request {
        Request::Create { path, .. }
        | Request::Create2 { path, .. }
        | Request::CreateContainer { path, .. }
        | Request::CreateTtl { path, .. }
        | Request::Delete { path, .. }
        | Request::SetData { path, .. }
        | Request::SetAcl { path, .. }
        | Request::Check { path, .. }
        | Request::Exists { path, .. }
        | Request::GetData { path, .. }
        | Request::GetAcl { path }
        | Request::GetChildren { path, .. }
        | Request::GetChildren2 { path, .. }
        | Request::GetAllChildrenNumber { path }
        | Request::GetEphemerals { prefix: path }
        | Request::Sync { path }
        | Request::AddWatch { path, .. }
        | Request::CheckWatches { path, .. }
        | Request::RemoveWatches { path, .. } => vec![path],
        Request::Multi { ops } | Request::MultiRead { ops } => {
            ops.0.iter_mut().flat_map(paths_of).collect()
        }
        Request::SetWatches { data, exist, child, .. } => {
            [data, exist, child].into_iter().flatten().collect()
        }
        Request::SetWatches2 { data, exist, child, persistent, recursive, .. } => {
            [data, exist, child, persistent, recursive].into_iter().flatten().collect()
        }
        _ => Vec::new(),
    }
}
