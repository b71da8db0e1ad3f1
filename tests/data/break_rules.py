"""Edits a copy of the gateway's source, so that ZKCELLS_BROKEN_RULE can break one of its rules. Prints their names."""

import sys
from pathlib import Path

# The name of a rule, a file, a piece of it, and what replaces that piece. BROKEN is true while the rule is broken.
EDITS = [
    ("2-order", "main_port/dispatch.rs", "!is_on_current)", "(!is_on_current && !BROKEN))"),
    (
        "3-no-close",
        "main_port/machine.rs",
        "pub(super) fn end(&mut self, stop: Stop) {",
        "pub(super) fn end(&mut self, stop: Stop) { if BROKEN { self.close_sessions(Farewell::Silent); }",
    ),
    ("4-proof", "main_port/session.rs", "self.proofs.answered <= recent", "self.proofs.answered <= recent && !BROKEN"),
    ("5-timeout", "cell.rs", "Duration::from_millis(self.max_timeout", "if BROKEN { return Duration::MAX; } Duration::from_millis(self.max_timeout"),
    ("6-watches", "shared_link.rs", "unarmed.iter().map(", "unarmed.iter().filter(|_| !BROKEN).map("),
    ("7-own-writes", "written.rs", "self.slot(path).map_or(", "self.slot(path).filter(|_| !BROKEN).map_or("),
    (
        "8-whole-multi",
        "shared_link.rs",
        "kind, reply.zxid));",
        "kind, reply.zxid)); if BROKEN { state.apply_staged_events(); }",
    ),
    ("9-fence", "main_port/dispatch.rs", "if needs_fence {", "if needs_fence && !BROKEN {"),
    ("9-record-watch", "main_port/machine.rs", "if is_own {", "if is_own || BROKEN {"),
    ("10-disconnect", "main_port/clock.rs", "let at = self.now.plus(delay);", "if BROKEN { return; } let at = self.now.plus(delay);"),
    ("11-meaning", "main_port/takeover.rs", "if *here != record.meaning {", "if *here != record.meaning && !BROKEN {"),
    ("11-all-records", "main_port/takeover.rs", "if self.lacks_a_record(cx) {", "if self.lacks_a_record(cx) && !BROKEN {"),
    ("11-restore", "shared_link.rs", "let is_restored = zxid < known;", "let is_restored = zxid < known && !BROKEN;"),
    ("11-position", "main_port/takeover.rs", "    if is_ahead {\n", "    let is_ahead = is_ahead && !BROKEN;\n    if is_ahead {\n"),
    ("12-bulk", "shared_link.rs", "if bytes > MAX_AHEAD_BYTES {", "if bytes > MAX_AHEAD_BYTES && !BROKEN {"),
    ("13-admission", "cache.rs", "self.has_node(path) ||", "BROKEN || self.has_node(path) ||"),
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
