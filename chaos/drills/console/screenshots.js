// Takes pictures of every page: wide and light, wide and dark, and narrow.

import { setTimeout as sleep } from "node:timers/promises";

import { PAGES, fill } from "./sample.js";
import { Stage } from "./stage.js";

const LOOKS = [
  { name: "light", colorScheme: "light", width: 1360 },
  { name: "dark", colorScheme: "dark", width: 1360 },
  { name: "narrow", colorScheme: "light", width: 360 },
];

await Stage.with(async (stage) => {
  await fill(stage);
  await stage.sh("u consumer put metrics.hosts archive");
  stage.start("unibusctl lock shop.config/migrations -- sleep 600");
  stage.start("unibusctl consume metrics.hosts archive --lines");
  stage.start("unibusctl sub metrics.hosts");
  const page = await stage.signIn();
  // The charts need some history.
  for (const rate of [120, 260, 180, 340]) {
    await stage.sh(`u bench publish --room metrics.hosts --size 200 --rate ${rate}/s --for 12s`);
  }
  const load = stage.start("unibusctl bench publish --room metrics.hosts --size 200 --rate 240/s --for 1m");
  await sleep(10_000);

  for (const path of PAGES) {
    await page.goto(stage.root + path);
    for (const { name, colorScheme, width } of LOOKS) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 850 });
      // With a window of the page's height, the navigation reaches the bottom of the picture.
      await page.setViewportSize({ width, height: await page.evaluate(() => document.documentElement.scrollHeight) });
      await page.screenshot({ path: `${process.argv[2]}/${path.replace(/\W+/g, "-")}-${name}.png` });
    }
    await stage.stop(load);
  }
});
