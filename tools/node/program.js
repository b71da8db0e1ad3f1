"use strict";

/** Returns the `zk` binary of the package for this platform, or else its name in PATH. */
module.exports = function program() {
  try {
    return require.resolve(`zkcells-${process.platform}-${process.arch}/zk`);
  } catch {
    return "zk";
  }
};
