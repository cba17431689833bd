// A squarified treemap: rows are laid along the shorter side, and grow while that makes their tiles more square.

/** One [x, y, width, height] for each of the positive `weights`, which should be falling. */
export function treemap(weights, width, height) {
  const scale = (width * height) / weights.reduce((a, b) => a + b, 0);
  const areas = weights.map((weight) => weight * scale);
  const tiles = [];
  let [x, y] = [0, 0];
  while (areas.length) {
    const isColumn = width - x >= height - y;
    const side = isColumn ? height - y : width - x;
    const depthOf = (row) => row.reduce((a, b) => a + b) / side;
    const worst = (row) => Math.max(Math.max(...row) / depthOf(row) ** 2, depthOf(row) ** 2 / Math.min(...row));
    const row = [areas.shift()];
    while (areas.length && worst([...row, areas[0]]) <= worst(row)) row.push(areas.shift());
    const depth = depthOf(row);
    let along = 0;
    for (const area of row) {
      tiles.push(isColumn ? [x, y + along, depth, area / depth] : [x + along, y, area / depth, depth]);
      along += area / depth;
    }
    if (isColumn) x += depth;
    else y += depth;
  }
  return tiles;
}
