// All tests run in one process, so that they share one cluster. .ci/sdks/typescript prepares what they need.

import "./rooms.js";
import "./handlers.js";
import "./files.js";
import "./closing.js";
import "./process.js";
import "./state.js";
import "./package.js";
import "./guide.js";
