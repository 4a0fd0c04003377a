// Adds local times and the values at the pointer to the start page's charts, which the server draws.
"use strict";

const formatTime = (seconds) => new Date(1000 * seconds).toLocaleTimeString("en-GB", { timeStyle: "short" });

function showValuesAtPointer(event) {
  const plot = event.currentTarget;
  const times = JSON.parse(plot.dataset.times);
  const area = plot.querySelector("svg").getBoundingClientRect();
  const share = Math.min(Math.max((event.clientX - area.left) / area.width, 0), 1);
  const index = Math.round(share * (times.length - 1));
  const values = JSON.parse(plot.dataset.readouts)[index];

  const readout = plot.nextElementSibling;
  readout.textContent = values ? `${formatTime(times[index])}: ${values}` : readout.dataset.caption;
  plot.querySelector(".cursor").setAttribute("d", `M${(100 * index) / (times.length - 1)} 0v100`);
}

function hideValues({ currentTarget: plot }) {
  const readout = plot.nextElementSibling;
  readout.textContent = readout.dataset.caption;
  plot.querySelector(".cursor").removeAttribute("d");
}

byId("traffic").addEventListener("updated", () => {
  for (const plot of document.querySelectorAll("#traffic .plot")) {
    for (const label of plot.querySelectorAll("[data-time]")) label.textContent = formatTime(label.dataset.time);
    plot.onpointerdown = plot.onpointermove = showValuesAtPointer;
    plot.onmouseleave = hideValues;
  }
});
