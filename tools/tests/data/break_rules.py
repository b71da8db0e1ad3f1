"""Edits a copy of the gateway's source, so that ZKCELLS_BROKEN_RULE can break one of its rules. Prints their names."""

import sys
from pathlib import Path

# The name of a rule, a file, a piece of it, and what replaces that piece. BROKEN is true while the rule is broken.
EDITS = [
    ("1-catch-up", "upstream/sync_link.rs", "reaches(shared, reply.zxid).await", "(BROKEN || reaches(shared, reply.zxid).await)"),
    ("2-order", "ports/read_port/dispatch.rs", "!is_on_current)", "(!is_on_current && !BROKEN))"),
    ("3-watches", "cache/shared_link.rs", "unwatched.iter().map(", "unwatched.iter().filter(|_| !BROKEN).map("),
    ("4-sync", "cache/entries.rs", "fetched.reply > least.reply", "(fetched.reply > least.reply || BROKEN)"),
    ("5-whole-multi", "cache/shared_link.rs", "kind, reply.zxid));", "kind, reply.zxid)); if BROKEN { state.apply_staged_events(); }"),
    ("6-anchor", "upstream/link_task.rs", "(None, Some(anchor)) =>", "(None, _) if BROKEN => Some(Tag::of(&upstream.meaning)), (None, Some(anchor)) =>"),
    ("6-ahead", "cache/position.rs", "            RelativePosition::Ahead\n", "if BROKEN { RelativePosition::At(newest) } else { RelativePosition::Ahead }"),
    ("7-disconnect", "ports/read_port/clock.rs", "let at = self.now.plus(delay);", "if BROKEN { return; } let at = self.now.plus(delay);"),
    ("7-patience", "ports/read_port/client.rs", "self.timeout / 2", "self.timeout / if BROKEN { 12 } else { 2 }"),
    ("7-missed-events", "upstream/link_task.rs", "into_requests(known)", "into_requests(if BROKEN { i64::MAX } else { known })"),
    ("7-wipe", "upstream/link_task.rs", "last.anchor == anchor", "last.anchor == anchor || BROKEN"),
    ("8-bulk", "cache/shared_link.rs", "if bytes > MAX_AHEAD_BYTES.min(room) {", "if bytes > MAX_AHEAD_BYTES.min(room) && !BROKEN {"),
    ("9-admission", "cache/entries.rs", "self.has_node(path) ||", "BROKEN || self.has_node(path) ||"),
    ("10-no-writes", "ports/read_port/dispatch.rs", "Work::Request(write) if is_write(write)", "Work::Request(write) if is_write(write) && !BROKEN"),
]

source = Path(sys.argv[1])
for name, file, piece, replacement in EDITS:
    path = source / "gateway" / file
    text = path.read_text()
    if text.count(piece) != 1:
        sys.exit(f"{file} has {text.count(piece)} places for the rule {name}; update {sys.argv[0]}")
    is_broken = f'std::env::var("ZKCELLS_BROKEN_RULE").is_ok_and(|rule| rule == "{name}")'
    path.write_text(text.replace(piece, replacement.replace("BROKEN", is_broken)))
    print(name)
