#!/usr/bin/env node
"use strict";

const { spawn } = require("node:child_process");
const { constants } = require("node:os");
const program = require("./program.js")();

// The `zk` in PATH may be this script.
if (program === "zk") {
  console.error(`zk: the package zkcells-${process.platform}-${process.arch} is not installed, or does not exist`);
  process.exit(1);
}
const child = spawn(program, process.argv.slice(2), { stdio: "inherit" });
for (const signal of ["SIGHUP", "SIGINT", "SIGTERM"]) process.on(signal, () => child.kill(signal));
child.on("exit", (code, signal) => {
  // After Ctrl-C, Bash stops a script only if its step dies by the signal.
  if (signal === "SIGINT") process.removeAllListeners(signal).kill(process.pid, signal);
  process.exit(code ?? 128 + constants.signals[signal]);
});
