// All tests run in one process, so that they share one cluster. chaos/drills/sdks/typescript prepares what they need.

import "./requests.js";
import "./rooms.js";
import "./handlers.js";
import "./consumers.js";
import "./files.js";
import "./bodies.js";
import "./closing.js";
import "./process.js";
import "./state.js";
import "./testing.js";
import "./tracing.js";
import "./package.js";
import "./hosts.js";
import "./guide.js";
