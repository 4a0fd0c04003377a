// Draws the charts of the start page with uPlot (https://github.com/leeoniya/uPlot), which is in uplot.js.
"use strict";

const CHART_HEIGHT = 130;
let charts = [];

function formatValue(value, unit) {
  if (unit !== "seconds") return value.toLocaleString("en", { notation: "compact" });
  if (value >= 3600) return `${+(value / 3600).toFixed(1)} h`;
  return value >= 60 ? `${+(value / 60).toFixed(1)} min` : `${+value.toFixed(1)} s`;
}

const formatTime = (seconds) => new Date(1000 * seconds).toLocaleTimeString("en-GB", { timeStyle: "short" });

function drawChart(element, colors) {
  const unit = element.dataset.unit;
  const times = JSON.parse(element.dataset.times);
  const lines = JSON.parse(element.dataset.lines);
  const readout = element.nextElementSibling;
  readout.dataset.caption ??= readout.textContent;

  function showValuesAtCursor({ cursor: { idx } }) {
    const known = lines.filter(([, values]) => values[idx] != null);
    const texts = known.map(([region, values]) => `${region} ${formatValue(values[idx], unit)}`);
    readout.textContent = known.length ? `${formatTime(times[idx])}: ${texts.join(", ")}` : readout.dataset.caption;
  }

  const axis = {
    stroke: getComputedStyle(readout).color,
    grid: { stroke: getComputedStyle(element.parentElement).borderTopColor, width: 1 },
    ticks: { show: false },
    font: "11px system-ui, sans-serif",
  };
  const options = {
    width: element.clientWidth,
    height: CHART_HEIGHT,
    legend: { show: false },
    cursor: { y: false, drag: { x: false } },
    hooks: { setCursor: [showValuesAtCursor] },
    scales: { y: { range: (_, min, max) => [0, Math.max(1.1 * max, 2)] } },
    axes: [
      { ...axis, size: 22, space: 55, values: (_, ticks) => ticks.map(formatTime) },
      { ...axis, size: 46, space: 40, values: (_, ticks) => ticks.map((tick) => formatValue(tick, unit)) },
    ],
    series: [{}, ...colors.map((color) => ({ stroke: color, width: 2, points: { fill: color, size: 4 } }))],
  };
  return new uPlot(options, [times, ...lines.map(([, values]) => values)], element);
}

// A canvas follows neither the theme nor the width by itself, so each change draws all charts again.
function drawCharts() {
  charts.forEach((chart) => chart.destroy());
  const legend = [...document.querySelectorAll("#traffic .line")];
  const colors = legend.map((entry) => getComputedStyle(entry, "::before").backgroundColor);
  charts = [...document.querySelectorAll("#traffic .plot")].map((element) => drawChart(element, colors));
}

byId("traffic").addEventListener("updated", drawCharts);
byId("theme").addEventListener("click", drawCharts);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawCharts);
addEventListener("resize", drawCharts);
